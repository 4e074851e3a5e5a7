"""Bundle encoding, and rejection of damaged bundles."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.bus.bundle import bundle, unbundle
from coterie.bus.connections.loop_socket import MESSAGE_FRAMES_MAX
from coterie.bus.frame import MAGIC, Malformed, unpack

GOLDEN = b"cB\x92\xc4\x05cTone\xc4\x05cTtwo"


def test_the_wire_format_of_a_bundle_is_unchanged() -> None:
    assert bundle([b"cTone", b"cTtwo"]) == GOLDEN
    assert bundle([b"cTone"]) == b"cTone"


@given(
    st.lists(st.binary().map(lambda rest: MAGIC + rest), min_size=1, max_size=MESSAGE_FRAMES_MAX)
)
def test_unbundle_restores_the_bundled_frames(frames: list[bytes]) -> None:
    assert unbundle(bundle(frames)) == frames


@pytest.mark.parametrize(
    "part", [b"cB", GOLDEN[:-1], GOLDEN + b"x", b"cB\x91\x01", b"cB\xdd\xff\xff\xff\xff"]
)
def test_a_damaged_bundle_is_a_malformed_frame(part: bytes) -> None:
    (frame,) = unbundle(part)
    with pytest.raises(Malformed):
        unpack(frame)


def test_a_bundle_holds_no_more_frames_than_a_message() -> None:
    most = [MAGIC] * MESSAGE_FRAMES_MAX
    assert unbundle(bundle(most)) == most
    too_many = bundle([*most, MAGIC])
    assert unbundle(too_many) == [too_many]
