"""`put_many` stops reading its bodies at the first one over a limit."""

import pytest

from coterie import TooLarge
from coterie.clients.queues.requests import make_rows


@pytest.mark.parametrize(
    ("size", "options", "error", "read"),
    [
        (1, {}, TooLarge, 10_001),
        (2**20, {}, TooLarge, 5),
        (0, {"headers": {"h": "x" * 1_023}}, TooLarge, 4_097),
        (1, {"dedup_id": "one"}, ValueError, 2),
    ],
)
def test_the_rest_of_an_iterator_stays_unread(size, options, error, read):
    bodies = iter([bytes(size)] * 20_000)
    with pytest.raises(error):
        make_rows(bodies, options)
    assert len(list(bodies)) == 20_000 - read
