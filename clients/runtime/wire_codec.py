"""Builds the client's wire codec.

Third-party plugins are discovered only when one is called, because discovery reads the metadata of
every installed distribution.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

from ...bus.codec import Codec, MessageTypes
from ...protocols.discovery import ENTRY_POINT_GROUP, discover
from ...protocols.plugin import Message, Plugin
from ...protocols.wire import BUILTIN_MESSAGES, message_types
from ..errors import CoterieError


def codec_for(plugins: list[Plugin]) -> Codec:
    """Return a codec for the built-in plugins and `plugins`."""
    return _shared(tuple((plugin.name, tuple(plugin.messages)) for plugin in plugins))


@functools.lru_cache(maxsize=16)  # A node's gateway has a client for each user.
def _shared(plugins: tuple[tuple[str, Sequence[type[Message]]], ...]) -> Codec:
    return _build(dict(plugins))


def _build(plugins: dict[str, Sequence[type[Message]]]) -> Codec:
    messages = BUILTIN_MESSAGES | plugins
    by_plugin = {name: MessageTypes(**message_types(types)) for name, types in messages.items()}
    # Building all decoders would take a fifth of a client's start, and it needs only a few.
    return Codec(by_plugin, lazy=BUILTIN_MESSAGES, trusted=BUILTIN_MESSAGES)


def installed(name: str) -> Plugin:
    """Load a third-party plugin. Raises `CoterieError` or `BrokenDistribution`."""
    from importlib.metadata import entry_points

    if found := discover(entry_points(group=ENTRY_POINT_GROUP, name=name)):
        return found[0]
    raise CoterieError(
        f"no plugin {name!r} is installed here; pip install the distribution that offers it"
    )
