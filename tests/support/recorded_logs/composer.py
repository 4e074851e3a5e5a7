"""Builds a scenario's log. Today's code applies it meanwhile, so a scenario can read results."""

import itertools
import random

import msgspec

from coterie.nodes.engine.assembly import versions_of
from coterie.protocols.plugin import CONTROL, Cancel, Command, Internal
from coterie.protocols.records import COMMANDS, CONFIGURATION, NOOP, ClockMark
from coterie.protocols.registry import builtin
from coterie.protocols.session.messages import OpenSession
from coterie.protocols.versions import CLUSTER, is_removable, without_cluster_version

from .player import COMPARE, RESTORE, Player, Step
from .tickets import Stamps, Tickets

SECOND = 1_000_000
IDEMPOTENCY_KEYS_SINCE = 7
OUTAGES_SINCE = 2

OWNERS = {kind: one.name for one in (*builtin(), Stamps, Tickets) for kind in one.messages}


class Composer:
    """The log begins at the `first` cluster version, and `rise` takes it to the `last`.

    `field_counts` has those of each version's release. What that does not know is left out.
    """

    def __init__(self, log, first, last, field_counts, plugins, seed):
        self.log = log
        self.version = first
        self.last_version = last
        self.draw = random.Random(seed)
        self.time_us = 1
        self.sequence = 0
        self.sessions = {}
        self.plugins = dict(plugins)
        self._field_counts = field_counts
        self._clients = itertools.count(1)
        self._player = Player(log)
        self._has_ended = False
        self._initial = self._versions()
        self.configure()

    @property
    def replica(self):
        return self._player.replica

    def _step(self, kind, payload=b""):
        if not self._has_ended:
            self.log.steps.append(Step(kind, self.time_us, payload))
            self._has_ended = "error" in self._player.play(self.log.steps[-1])

    def _versions(self):
        ours = without_cluster_version(versions_of(builtin(external=self.log.is_external)))
        cluster = [(CLUSTER, self.version)] if self.version > 1 else []
        return sorted([*ours, *cluster, *self.plugins.items()])

    def configure(self):
        versions = self._versions()
        initial = [self._initial] if versions != self._initial else []
        self._step(CONFIGURATION, msgspec.msgpack.encode([1, [], versions, [], *initial]))

    def rise(self):
        if self.version < self.last_version:
            self.version = self.last_version
            self.configure()

    def restart(self):
        self._step(RESTORE)

    def compare(self):
        self._step(COMPARE)

    def wait(self, seconds):
        self.time_us += int(seconds * SECOND)

    def outage(self, seconds):
        if self.version >= OUTAGES_SINCE:
            mark = ClockMark(self.replica.moment.outage_us + int(seconds * SECOND), ())
            self._step(NOOP, msgspec.msgpack.encode(mark))

    def open_session(self, name=""):
        """Return a new client."""
        client = next(self._clients)
        opened = self.send(OpenSession(attempt=1, ttl_us=100 * SECOND, name=name), client=client)
        self.sessions[client] = getattr(opened, "session", 0)
        return client

    def send(self, *operations, client=1, key=None, plugin=None, has_session=True):
        """Log the operations in one command, and return the last result, if any."""
        plugin = plugin or OWNERS[type(operations[0])]
        if not all(self._is_known(plugin, one) for one in operations):
            return None
        sequences = list(range(self.sequence + 1, self.sequence + 1 + len(operations)))
        self.sequence = sequences[-1]
        command = Command(
            plugin,
            client=0 if isinstance(operations[0], Internal) else client,
            session=0,
            done_below=max(0, sequences[0] - 5),
            not_after_us=self.time_us + 60 * SECOND,
            sequences=sequences,
            operations=operations,
        )
        if self.log.group == CONTROL and has_session:
            command.session = self.sessions.get(command.client, 0)
        if key and self.version >= IDEMPOTENCY_KEYS_SINCE:
            command.keys = {self.sequence: (key, 0)}
        self._step(COMMANDS, self.replica.codec.encode([command]))
        results = [] if self._has_ended else self._player.replies[0]
        return results[-1] if results else None

    def cancel_last(self, plugin, client=1):
        return self.send(Cancel(self.sequence), client=client, plugin=plugin)

    def _is_known(self, plugin, operation):
        if type(operation) is Cancel or is_removable(plugin):
            return True
        counts = self._field_counts[self.version].get(plugin, [])
        trimmed = operation.__trimmed__() if hasattr(operation, "__trimmed__") else operation
        tag, *fields = msgspec.msgpack.decode(msgspec.msgpack.encode(trimmed))
        return tag < len(counts) and len(fields) <= counts[tag]
