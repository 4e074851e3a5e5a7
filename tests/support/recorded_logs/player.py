"""Applies a log to a replica, and reports what each step computed.

It runs under every release, so it takes from coterie only what they all have, or checks first.
"""

import contextlib
import importlib
import sys
import zlib
from typing import Any

import msgspec

from coterie.protocols.records import COMMANDS, CONFIGURATION, Entry
from coterie.protocols.registry import builtin

from .tickets import Stamps, Tickets

RESTORE, COMPARE = -1, -2
"""Steps that are no entries: a restart from a snapshot, and a comparison of the replicas."""

SMALL = 32
"""The smallest limit that has an allowance and a reserve."""

SMALL_LIMITS = {
    ("BYTES_MAX", 1 << 30): 32_000,
    ("DEAD_MAX", 100_000): 3,
    ("DURABLE_EVENTS_MAX", 100_000): SMALL,
    ("EXPIRIES_MAX", 1_000): SMALL,
    ("FENCES_MAX", 100_000): SMALL,
    ("LOCKS_MAX", 1_000_000): SMALL,
    ("PRIMITIVES_MAX", 100_000): SMALL,
    ("PRIMITIVES_PER_SESSION_MAX", 10_000): SMALL - 8,
    ("QUEUES_MAX", 4_096): SMALL,
    ("SESSIONS_MAX", 100_000): SMALL,
    ("SETTINGS_MAX", 10_000): SMALL,
    ("THINGS_MAX", 100_000): SMALL,
    ("THINGS_PER_SESSION_MAX", 10_000): SMALL - 8,
    ("USERS_MAX", 1_000): SMALL,
}
"""By name and real value. A limit decides what an entry does, so another value must fail too."""


class Step(msgspec.Struct, array_like=True):
    """`kind` is that of an entry, `RESTORE` or `COMPARE`."""

    kind: int
    time_us: int
    payload: bytes = b""
    seen: dict[str, Any] = {}
    """What the release computed."""


class Log(msgspec.Struct):
    """`removed` are the versions in which the node foresees a plugin's removal."""

    group: int
    steps: list[Step] = []
    is_external: bool = False
    has_plugins: bool = False
    removed: tuple[tuple[str, int], ...] = ()


def _find(name, *modules):
    for module in modules:
        with contextlib.suppress(ImportError):
            return getattr(importlib.import_module(f"coterie.{module}"), name)
    return None


replicas_of = _find("replicas_of", "nodes.engine.assembly", "nodes.assembly")
versions_of = _find("versions_of", "nodes.engine.assembly")
restore = _find("restore", "protocols.replica.restoring", "protocols.restoring")
check_support = _find("check_support", "protocols.versions")
HOSTS_PLUGINS = _find("__name__", "protocols.plugin_hosting") is not None


class _SmallLimit(int):
    """It prints its real value, because some releases build a failure's text at import."""

    real_value = 0

    def __format__(self, spec):
        return format(self.real_value, spec)


@contextlib.contextmanager
def small_limits():
    modules = [one for name, one in sys.modules.items() if name.startswith("coterie.protocols.")]
    found = [
        (module, name, real)
        for module in modules
        for name, real in SMALL_LIMITS
        if vars(module).get(name) == real
    ]
    for module, name, real in found:
        small = _SmallLimit(SMALL_LIMITS[name, real])
        small.real_value = real
        setattr(module, name, small)
    try:
        yield
    finally:
        for module, name, real in found:
            setattr(module, name, real)


def _plain(value):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value))


class Player:
    """Use it within `small_limits`. `replies` are those of the last entry."""

    def __init__(self, log):
        self._log = log
        self._configuration = (0, b"")
        self.replies = []
        self.replica = self._start()

    def _start(self):
        log = self._log
        self._plugins = builtin(external=log.is_external)
        if log.has_plugins:
            self._plugins += [Stamps(), Tickets()]
        foreseen = [log.removed] if log.removed else []
        return replicas_of(self._plugins, 1, *foreseen).make(log.group)

    def play(self, step):
        """Return what the step computed. A log ends with its first error."""
        try:
            if step.kind == RESTORE:
                seen = self._restore()
            elif step.kind == COMPARE:
                seen = self._compare()
            else:
                seen = self._apply(step)
            return seen | {"state": zlib.crc32(self._snapshot())}
        except Exception as error:
            if type(error).__name__ not in ("PluginError", "UnsupportedVersion"):
                raise
            return {"error": type(error).__name__}

    def _snapshot(self, **options):
        return b"".join(self.replica.snapshot(1, *self._configuration, **options))

    def _apply(self, step):
        replica = self.replica
        entry = Entry(replica.applied + 1, 1, step.time_us, step.kind, step.payload)
        self.replies = replica.apply(entry)
        notifications, replica.moment.hints = replica.moment.hints, []
        seen = {"results": _plain(self.replies), "notifications": _plain(notifications)}
        if step.kind == CONFIGURATION:
            self._configuration = (entry.index, step.payload)
        if HOSTS_PLUGINS and (step.kind == CONFIGURATION or replica.hosting.guests):
            seen["hosting"] = self._hosting()
        return seen

    def _hosting(self):
        replica = self.replica
        needs_snapshot, replica.needs_snapshot = replica.needs_snapshot, False
        may_start = check_support(versions_of(self._plugins), replica.versions) is None
        return [may_start, needs_snapshot, replica.hosting.can_snapshot(), self._guests()]

    def _guests(self):
        """For each plugin that runs, a checksum of what a leader would log about it."""
        return {
            name: zlib.crc32(msgspec.msgpack.encode(list(guest.instance.history.unchecked)))
            for name, guest in self.replica.hosting.guests.items()
            if guest.instance is not None
        }

    def _restore(self):
        snapshot, self.replica = self._snapshot(), self._start()
        if not HOSTS_PLUGINS:
            restore(self.replica, [snapshot])
            return {}
        restoring = _find("Restoring", "protocols.replica.restoring")(self.replica)
        restoring.feed(snapshot)
        restoring.finish()
        loaded_at_once = self._guests()
        self.replica.hosting.load()
        return {"loaded": loaded_at_once}

    def _compare(self):
        replica = self.replica
        (getattr(replica, "schedule_digest", None) or replica.put_off_digest)()
        if not hasattr(replica, "needs_snapshot"):
            return {"compared": zlib.crc32(self._snapshot())}
        seen = {"compared": zlib.crc32(self._snapshot(to_compare=True))}
        if HOSTS_PLUGINS:
            seen["parts"] = {}
            list(replica.hosting.hash_parts(seen["parts"]))
        return seen


def record(log):
    """Encode each entry with this code, and fill in what it computes."""
    player = Player(log)
    for step in log.steps:
        if step.kind == COMMANDS:
            codec = player.replica.codec
            step.payload = codec.encode(codec.decode(step.payload))
        step.seen = player.play(step)


def field_counts():
    """By plugin and tag, how many fields this code's messages have."""
    return {one.name: [len(kind.__struct_fields__) for kind in one.messages] for one in builtin()}
