"""What a leader adds to an operation."""

from types import SimpleNamespace

import pytest

from coterie.protocols.plugin import Moment
from coterie.protocols.queue.messages import RescheduleMessages
from coterie.protocols.queue.stamping import Stamper


@pytest.mark.parametrize(
    ("applied", "at_us", "is_stamped"), [(0, 0, False), (0, 1, True), (1, 0, True)]
)
def test_a_move_needs_version_11_only_once_the_leader_knows_the_version(
    applied, at_us, is_stamped, monkeypatch
):
    monkeypatch.setattr(Stamper, "_wall_offset", lambda _: 5)
    port = SimpleNamespace(moment=lambda _: Moment(number=applied))
    move = Stamper(port, 1, None, None).stamped(RescheduleMessages("q", at_us=at_us), 7)
    assert bool(move.wall_offset_us) == is_stamped
