"""Cache plugins on three nodes, with one shared log per partition in place of Raft.

Messages, proposals and store tasks wait in `pending` until the test runs or drops them.
"""

from __future__ import annotations

import random
from functools import partial
from types import SimpleNamespace

from coterie.nodes.stores.memory import MemoryStore
from coterie.protocols.common.term_stamp import stamped
from coterie.protocols.limits.shortages import ReportShortages
from coterie.protocols.mesi.plugin import MesiPlugin
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.plugin import Request

from support.cache_harness import Log
from support.recorded_logs.recordings import logs_of, replayed
from support.reporting_port import ReportingPort

GROUPS = (1, 2, 3)
FIRST_WITH_SETTINGS = "95bde2d"
"""Its clients stored settings in one partition after another, so they could split a cache."""


class Port(ReportingPort):
    def __init__(self, cluster, node):
        super().__init__()
        self.cluster, self.node, self.random = cluster, node, random.Random(node)

    def now(self):
        return self.cluster.now

    def machine(self, group):
        return self.cluster.logs[group].machine

    def moment(self, group):
        return self.cluster.logs[group].moment

    def leader(self, group):
        return self.cluster.leaders[group]

    def partitions(self):
        return len(GROUPS)

    def groups(self):
        return GROUPS

    def members(self):
        return [SimpleNamespace(node=node, voter=True) for node in self.cluster.plugins]

    def note(self, text):
        self.cluster.notes.append(text)

    def publish(self, topic, message):
        pass

    def reply(self, request, results):
        self.cluster.results.update(zip(request.sequences, results, strict=True))

    def send(self, to, message):
        plugin = self.cluster.plugins[to]
        is_report = isinstance(message, ReportShortages)
        receive = plugin.port.reports.on_report if is_report else plugin.on_message
        deliver = partial(receive, self.node, message)
        if not self.cluster.is_cut:
            self.cluster.pending.append((None, deliver))

    def propose(self, group, command, token):
        def commit():
            results = self.cluster.logs[group].apply(command, self.log_time_us(group))
            self.cluster.plugins[self.node].on_applied(group, token, results)

        self.cluster.pending.append((group, commit))

    def read(self, group, token):
        confirm = partial(self.cluster.plugins[self.node].on_read, group, token)
        self.cluster.pending.append((group, confirm))

    def store(self, group, task, token):
        def run():
            outcome = self.cluster.store.execute(group, task)
            self.cluster.plugins[self.node].on_stored(group, token, outcome)

        self.cluster.pending.append((group, run))


class SettingsCluster:
    """`recorded` gives partitions the state of a recorded scenario, by group.

    While `is_cut`, messages between the nodes are lost.
    """

    def __init__(self, external=False, recorded=None, is_cut=False):
        self.is_cut = is_cut
        self.now = 0.0
        self.store = MemoryStore(lambda: self.now, lambda: "word")
        self.logs = {group: Log() for group in GROUPS}
        self.pending = []
        """(the group whose events keep their order, or None for a message; the event)."""
        self.results, self.notes, self.leaders = {}, [], {}
        self.plugins = {f"n{group}": MesiPlugin(external=external) for group in GROUPS}
        self._sequence = 0
        for group, scenario in (recorded or {}).items():
            replica = replayed(logs_of(FIRST_WITH_SETTINGS)[f"{scenario} 2-2 #0"])
            self.logs[group].machine = replica.machines["mesi"]
            self.logs[group].moment.number = replica.number
        for node, plugin in self.plugins.items():
            plugin.start(Port(self, node))
        for group in GROUPS:
            self.elect(group, f"n{group}")
        self.run(2)

    def elect(self, group, node, keep=False):
        """The old leader's proposals are committed if `keep`. The new one restores a snapshot."""
        _, term = self.leaders.get(group, (None, 0))
        self.leaders[group] = (node, term + 1)
        for plugin in self.plugins.values():
            plugin.on_leader(group, None, term + 1)
        events = [event for of, event in self.pending if of == group]
        self.pending = [one for one in self.pending if one[0] != group]
        for event in events if keep else ():
            event()
        log, copy = self.logs[group], CacheMachine()
        for chunk in log.machine.snapshot():
            copy.restore(chunk)
        copy.check()
        assert list(copy.snapshot()) == list(log.machine.snapshot())
        assert copy.memory == log.machine.memory
        log.machine = copy
        for plugin in self.plugins.values():
            plugin.on_leader(group, node, term + 1)

    def send(self, group, operation, sequence=None, done_below=0):
        """Return the sequence number under which the result will appear."""
        self._sequence += 1
        sequence = sequence or self._sequence
        node, term = self.leaders[group]
        not_after_us = stamped(int(self.now + 60) * 1_000_000, term)
        request = Request("mesi", 9, 0, group, done_below, not_after_us, [sequence], [operation])
        self.plugins[node].on_request(request)
        self.turn()
        return sequence

    def call(self, group, operation):
        sequence = self.send(group, operation)
        for _ in range(200):
            if sequence in self.results:
                break
            self.run(0.05)
        return self.results[sequence]

    def turn(self):
        for plugin in self.plugins.values():
            due = plugin.deadline()
            if due is not None and due <= self.now:
                plugin.on_deadline()
            plugin.flush()

    def step(self, place=0):
        """Run the event at `place`, or an earlier one that must precede it."""
        if self.pending:
            group = self.pending[place][0]
            if group is not None:
                place = next(n for n, one in enumerate(self.pending) if one[0] == group)
            self.pending.pop(place)[1]()
        self.now += 0.002
        self.turn()

    def run(self, seconds):
        end = self.now + seconds
        while self.now < end:
            self.now += 0 if self.pending else 0.01
            self.step()

    def settings(self, cache):
        return [log.machine.settings_of(cache) for log in self.logs.values()]
