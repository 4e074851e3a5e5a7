"""Builds the client's wire codec.

Third-party plugins are discovered only when one is called, because discovery reads the metadata of
every installed distribution.
"""

from __future__ import annotations

import functools

from ...bus.codec import Codec, MessageTypes
from ...protocols.plugin import Plugin
from ..errors import CoterieError


def codec_for(plugins: list[Plugin]) -> Codec:
    """Return a codec for the built-in plugins and `plugins`."""
    return _build(plugins) if plugins else _builtin()


@functools.cache
def _builtin() -> Codec:
    return _build([])


def _build(plugins: list[Plugin]) -> Codec:
    # Imported late because the registry loads the state machines.
    from ...protocols.registry import builtin, message_types

    messages = {plugin.name: plugin.messages for plugin in (*builtin(), *plugins)}
    return Codec({name: MessageTypes(**message_types(types)) for name, types in messages.items()})


def installed(name: str) -> Plugin:
    """Load a third-party plugin. Raises `CoterieError` or `BrokenDistribution`."""
    from importlib.metadata import entry_points

    from ...protocols.registry import ENTRY_POINT_GROUP, discover

    if found := discover(entry_points(group=ENTRY_POINT_GROUP, name=name)):
        return found[0]
    raise CoterieError(
        f"no plugin {name!r} is installed here; pip install the distribution that offers it"
    )
