"""The latest release's nodes and clients run beside ours, so its frames keep their encoding."""

import lzma

import msgspec
import pytest

from coterie.bus.bundle import bundle, unbundle
from coterie.bus.frame import HEADER_BYTES, Kind, Malformed
from coterie.nodes.engine.assembly import bus_codec
from coterie.protocols.queue.messages import ConfigureSettings, DeclareSettings, UpdateCredit
from coterie.protocols.registry import builtin
from coterie.protocols.traits import label_of

from support.releases import FIXTURES, PREVIOUS

RECORDED = msgspec.msgpack.decode(
    lzma.decompress((FIXTURES / PREVIOUS / "frames.msgpack.xz").read_bytes())
)

NEVER_SENT = {("queue", "EndDelays"), ("_users", "GrantRules")}
"""The release accepts these requests, but only 0.8 sent them."""


def extends(new, old):
    """True if `new` equals `old` apart from items appended to its arrays."""
    if isinstance(old, list):
        return len(new) >= len(old) and all(map(extends, new, old))
    if isinstance(old, dict):
        return new.keys() == old.keys() and all(extends(new[key], old[key]) for key in old)
    return new == old


def with_whole_rows(request):
    """The release reads a credit's `reserved` and `spare`, but omits them if both are false."""
    decoded = msgspec.msgpack.decode(request)
    ((_, rows),) = decoded[6]
    for row in rows:
        row.extend([False] * (9 - len(row)))
    return msgspec.msgpack.encode(decoded)


def test_every_message_type_keeps_its_encoding():
    codec = bus_codec(builtin())
    for plugin, name, fields, frame in RECORDED["frames"]:
        if (plugin, name) in NEVER_SENT:
            continue
        found, cluster, envelope = codec.decode(frame, 7, list(Kind))
        values = msgspec.structs.astuple(envelope)
        (message,) = envelope.operations if frame[3] == Kind.REQUEST else values[-1]
        if name == "ReportShortage":  # It is ignored, but the rest of its frame must be decoded.
            assert found == plugin and not message.__struct_fields__
            continue
        assert (found, label_of(type(message))) == (plugin, name)
        assert extends(message.__struct_fields__, fields), name
        if frame[3] == Kind.REQUEST:  # released nodes reject requests with unknown fields
            (encoded,) = codec.encode_request(plugin, cluster, *values)
            if isinstance(message, UpdateCredit):
                assert encoded[HEADER_BYTES:] == with_whole_rows(frame[HEADER_BYTES:])
            elif isinstance(message, DeclareSettings | ConfigureSettings):
                # The release ignores further fields of the settings that these contain.
                new, old = (msgspec.msgpack.decode(one[HEADER_BYTES:]) for one in (encoded, frame))
                assert extends(new, old) and len(new[6][0]) == len(old[6][0]), name
            else:
                assert encoded == frame, name
        else:
            encoded = msgspec.msgpack.decode(msgspec.msgpack.encode(envelope))
            assert extends(encoded, msgspec.msgpack.decode(frame[HEADER_BYTES:])), name


def test_a_node_takes_no_request_that_only_old_logs_hold():
    frames = [row[-1] for row in RECORDED["frames"] if tuple(row[:2]) in NEVER_SENT]
    assert len(frames) == len(NEVER_SENT)
    for frame in frames:
        with pytest.raises(Malformed):
            bus_codec(builtin()).decode(frame, 7, list(Kind))


def test_bundles_keep_their_encoding():
    frames = [row[-1] for row in RECORDED["frames"][:3]]
    assert unbundle(RECORDED["bundle"]) == frames
    assert bundle(frames) == RECORDED["bundle"]
