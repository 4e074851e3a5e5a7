"""Validates a node's plugins, and creates the built-in ones.

Names, their 4-byte codes and message types must be unique, and a message's tag must be its position
in `messages`, so that every frame decodes unambiguously.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Any

from .allowances import Allowances
from .coordination.plugin import CoordinationPlugin
from .lock.plugin import LockPlugin
from .mesi.cacher.eviction import Eviction
from .mesi.plugin import MesiPlugin
from .placement.plugin import PlacementPlugin
from .plugin import (
    GroupId,
    Message,
    Migration,
    Plugin,
    StateMachine,
)
from .queue.plugin import QueuePlugin
from .session.plugin import SessionPlugin
from .topic.plugin import TopicPlugin
from .users.plugin import UsersPlugin
from .wire import MessageTypes, message_types

PLACEMENTS = ("control", "partitioned")

METHODS = (
    "start", "machine", "on_message", "on_request", "on_applied", "on_read", "on_failed",
    "on_leader", "deadline", "on_deadline", "flush", "check", "status",
)  # fmt: skip
"""What the engine calls on every plugin."""

_NAME = re.compile(r"[a-z0-9_-]{1,32}")


class BadPlugin(ValueError):
    """The plugin named `plugin` is invalid. The message says what to fix."""

    def __init__(self, plugin: str, reason: str) -> None:
        super().__init__(f"plugin {plugin!r}: {reason}")
        self.plugin = plugin


def code(name: str) -> bytes:
    """The address of a plugin in frames: the first 4 bytes of blake2b(name)."""
    return blake2b(name.encode()).digest()[:4]


class Registry:
    """Plugins by name, in order of name. Raises `BadPlugin`."""

    def __init__(self, plugins: Iterable[Plugin]) -> None:
        self._plugins: dict[str, Plugin] = {}
        codes: dict[bytes, str] = {}
        owners: dict[type[Message], str] = {}
        for plugin in plugins:
            name = _checked_name(plugin)
            if name in self._plugins:
                raise BadPlugin(name, "the name is taken; names are unique")
            other = codes.setdefault(code(name), name)
            if other != name:
                raise BadPlugin(name, f"has the same 4-byte code as {other!r}; choose another name")
            _check_interface(name, plugin)
            for position, message in enumerate(plugin.messages):
                _check_message(name, position, message)
                if message in owners:
                    raise BadPlugin(
                        name,
                        f"{message.__name__} is a message of {owners[message]!r} already; "
                        "give each plugin types of its own",
                    )
                owners[message] = name
            self._plugins[name] = plugin
        self._plugins = dict(sorted(self._plugins.items()))

    def __iter__(self) -> Iterator[Plugin]:
        return iter(self._plugins.values())

    def __len__(self) -> int:
        return len(self._plugins)

    def __contains__(self, name: object) -> bool:
        return name in self._plugins

    def __getitem__(self, name: str) -> Plugin:
        return self._plugins[name]

    def messages(self) -> dict[str, Sequence[type[Message]]]:
        """Message types by plugin, for `CommandCodec`."""
        return {name: plugin.messages for name, plugin in self._plugins.items()}

    def types_by_plugin(self) -> dict[str, MessageTypes]:
        """Message types by plugin and role, for the codec of frames."""
        return {name: message_types(plugin.messages) for name, plugin in self._plugins.items()}

    def machines(self, group: GroupId) -> dict[str, StateMachine]:
        """New state machines for a group's `Replica`, in order of plugin name."""
        made = {name: plugin.machine(group) for name, plugin in self._plugins.items()}
        return {name: machine for name, machine in made.items() if machine is not None}


def builtin(
    deadlock_detection: str = "both",
    *,
    queue_memory_bytes: int = 0,
    cache_memory_bytes: int = 0,
    cache_lines: int = 100,
    cache_eviction: Eviction = "lru",
    external: bool = False,
    allowances: Allowances | None = None,
) -> list[Plugin]:
    """New instances of the built-in plugins, except Raft, which the engine adds."""
    allowances = allowances or Allowances()
    return [
        SessionPlugin(allowances),
        LockPlugin(deadlock_detection),
        CoordinationPlugin(),
        PlacementPlugin(),
        QueuePlugin(queue_memory_bytes, allowances),
        MesiPlugin(cache_lines, external, cache_eviction, cache_memory_bytes, allowances),
        UsersPlugin(),
        TopicPlugin(allowances.topic_relay),
    ]


def _checked_name(plugin: Plugin) -> str:
    name = getattr(plugin, "name", None)
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise BadPlugin(str(name), "a name is 1 to 32 of a-z, 0-9, _ and -")
    return name


def _check_interface(name: str, plugin: Plugin) -> None:
    missing = [method for method in METHODS if not callable(getattr(plugin, method, None))]
    if missing:
        raise BadPlugin(name, f"lacks {', '.join(missing)}; subclass Replicated to get them")
    if getattr(plugin, "placement", None) not in PLACEMENTS:
        raise BadPlugin(name, f"its placement must be one of {', '.join(PLACEMENTS)}")
    if type(getattr(plugin, "version", None)) is not int or plugin.version < 1:
        raise BadPlugin(name, "its version must be an integer from 1")
    for version, migration in getattr(plugin, "migrations", {}).items():
        if version not in range(1, plugin.version) or not isinstance(migration, Migration):
            text = f"migrations must map versions below {plugin.version} to Migration objects"
            raise BadPlugin(name, text)


def _check_message(name: str, position: int, message: Any) -> None:
    if not isinstance(message, type) or not issubclass(message, Message):
        raise BadPlugin(name, f"messages[{position}] is no subclass of Message")
    config = message.__struct_config__
    if config.tag != position or type(config.tag) is not int:
        raise BadPlugin(
            name,
            f"{message.__name__} has tag {config.tag!r} and stands at {position}; "
            "the tag must be the position",
        )
    if not config.array_like:
        raise BadPlugin(name, f"{message.__name__} must stay array_like")
    gated = [rule[0] for rule in getattr(message, "__since__", ())]
    flags = [field in gated for field in message.__struct_fields__]
    if flags != sorted(flags):
        raise BadPlugin(name, f"{message.__name__}: fields declared with since() must come last")
