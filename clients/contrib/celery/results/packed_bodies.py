# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Packs a chord's body as text, for a deferred write.

The write uses the result serializer, which could refuse or alter the body's arguments.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from typing import Any

from kombu import serialization
from kombu.utils.encoding import ensure_bytes

PICKLE = "application/x-python-serialize"


def pack(app: Any, body: Any) -> list[str]:
    """Use pickle if the workers accept it, because any task within the body may have chosen it."""
    serializer = "pickle" if PICKLE in _accepted(app) else app.conf.task_serializer
    content_type, encoding, data = serialization.dumps(body, serializer)
    return [content_type, encoding, b64encode(ensure_bytes(data)).decode()]


def unpack(app: Any, packed: list[str]) -> Any:
    content_type, encoding, text = packed
    return serialization.loads(b64decode(text), content_type, encoding, accept=_accepted(app))


def _accepted(app: Any) -> Any:
    return serialization.prepare_accept_content(app.conf.accept_content)
