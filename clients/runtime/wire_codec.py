"""Builds the client's wire codec.

Third-party plugins are discovered only when one is called, because discovery reads the metadata of
every installed distribution.
"""

from __future__ import annotations

import functools

from ...bus.codec import Codec, MessageTypes
from ...protocols.coordination.messages import MESSAGES as COORDINATION
from ...protocols.lock.messages import MESSAGES as LOCK
from ...protocols.mesi.messages import MESSAGES as MESI
from ...protocols.placement.messages import MESSAGES as PLACEMENT
from ...protocols.plugin import Plugin
from ...protocols.queue.messages import MESSAGES as QUEUE
from ...protocols.session.messages import MESSAGES as SESSION
from ...protocols.topic import messages as topic


def codec_for(plugins: list[Plugin]) -> Codec:
    """Return a codec for the built-in plugins and `plugins`."""
    return _build(plugins) if plugins else _builtin()


@functools.cache
def _builtin() -> Codec:
    return _build([])


def _build(plugins: list[Plugin]) -> Codec:
    # Imported late because the registry loads the state machines.
    from ...protocols.registry import message_types

    ours = {
        "session": SESSION,
        "lock": LOCK,
        "coordination": COORDINATION,
        "queue": QUEUE,
        "mesi": MESI,
        "placement": PLACEMENT,
        topic.PLUGIN: topic.MESSAGES,
    }
    messages = {**ours, **{plugin.name: plugin.messages for plugin in plugins}}
    return Codec({name: MessageTypes(**message_types(types)) for name, types in messages.items()})


def third_party_plugins() -> list[Plugin]:
    """Discover third-party plugins. Raises `BrokenDistribution`."""
    from importlib.metadata import entry_points

    from ...protocols.registry import ENTRY_POINT_GROUP, discover

    return discover(entry_points(group=ENTRY_POINT_GROUP))
