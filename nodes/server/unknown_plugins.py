"""Responds to a request for a plugin that is not installed, or its client would time out."""

from __future__ import annotations

import msgspec

from ...bus.codec import RequestFrame, ResponseFrame
from ...bus.frame import HEADER_BYTES, Kind, pack, plugin_code, unpack
from ...protocols.plugin import CONTROL
from ...protocols.plugin_hosting.replica_plugins import plugins_of
from ..engine.engine import Engine

RESULTS_MAX = 256
"""The client retries the rest of a larger frame."""

_decode = msgspec.msgpack.Decoder(RequestFrame[msgspec.Raw]).decode


def refuse_unknown(engine: Engine, frame: bytes) -> bytes | None:
    """The response to a frame with a valid header, if that is a request to this cluster."""
    header, cluster = unpack(frame), engine.identity.cluster
    if header.kind is not Kind.REQUEST or header.cluster not in (0, cluster):
        return None
    try:
        request = _decode(memoryview(frame)[HEADER_BYTES:])
    except (msgspec.DecodeError, RecursionError):
        return None
    # A frame has only the hash of the name.
    known = plugins_of(engine.replicas.get(request.group, engine.replicas[CONTROL])).names
    name = next((name for name in known if plugin_code(name) == header.plugin), "NAME")
    failure, sequences = engine.gate.refusal(name, request.group), request.sequences[:RESULTS_MAX]
    response = ResponseFrame(request.group, sequences, [failure] * len(sequences))
    return pack(Kind.RESPONSE, header.plugin, cluster) + msgspec.msgpack.encode(response)
