"""The latest release's nodes and clients run beside ours, so its frames keep their encoding."""

import lzma

import msgspec

from coterie.bus.bundle import bundle, unbundle
from coterie.bus.frame import HEADER_BYTES, Kind
from coterie.nodes.engine.assembly import bus_codec
from coterie.protocols.registry import builtin
from coterie.protocols.traits import label_of

from support.releases import FIXTURES, PREVIOUS

RECORDED = msgspec.msgpack.decode(
    lzma.decompress((FIXTURES / PREVIOUS / "frames.msgpack.xz").read_bytes())
)


def extends(new, old):
    """True if `new` equals `old` apart from items appended to its arrays."""
    if isinstance(old, list):
        return len(new) >= len(old) and all(map(extends, new, old))
    if isinstance(old, dict):
        return new.keys() == old.keys() and all(extends(new[key], old[key]) for key in old)
    return new == old


def test_every_message_type_keeps_its_encoding():
    codec = bus_codec(builtin())
    for plugin, name, fields, frame in RECORDED["frames"]:
        found, cluster, envelope = codec.decode(frame, 7, list(Kind))
        values = msgspec.structs.astuple(envelope)
        (message,) = envelope.operations if frame[3] == Kind.REQUEST else values[-1]
        assert (found, label_of(type(message))) == (plugin, name)
        assert extends(message.__struct_fields__, fields), name
        if frame[3] == Kind.REQUEST:  # released nodes reject requests with unknown fields
            assert codec.encode_request(plugin, cluster, *values) == [frame], name
        else:
            encoded = msgspec.msgpack.decode(msgspec.msgpack.encode(envelope))
            assert extends(encoded, msgspec.msgpack.decode(frame[HEADER_BYTES:])), name


def test_bundles_keep_their_encoding():
    frames = [row[-1] for row in RECORDED["frames"][:3]]
    assert unbundle(RECORDED["bundle"]) == frames
    assert bundle(frames) == RECORDED["bundle"]
