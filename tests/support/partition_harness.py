"""A cluster of several groups for the client's pure core: a real replica for each partition, no
network. Each partition has a leader and a term of its own, and a counter (`tally`) in it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from coterie.bench.verification.simulation.counter import AddHere, GetHere, Tally
from coterie.bus.codec import Codec, MessageTypes, RequestFrame
from coterie.bus.frame import Kind
from coterie.clients.core.core import Call
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, Notification, Query, Result
from coterie.protocols.registry import Registry, builtin
from coterie.protocols.replica.commands import CommandCodec
from coterie.protocols.replica.replica import Replica
from coterie.protocols.session.messages import KeepAliveResponse, Located
from coterie.protocols.wire import message_types

from support.client_harness import CLUSTER, ENDPOINTS, Cluster, CoreClient

PARTITIONS = 6


class Ping(Query, frozen=True, tag=3):
    """The test plugin's keepalive."""

    number: int


class Pong(Result, frozen=True, tag=4):
    number: int


class Notice(Notification, frozen=True, tag=5):
    number: int


class PingedTally(Tally):
    """The counter plugin, extended with keepalives."""

    messages = (*Tally.messages, Ping, Pong, Notice)


def codec() -> Codec:
    plugins = [*builtin(), PingedTally()]
    types = {plugin.name: message_types(plugin.messages) for plugin in plugins}
    return Codec({name: MessageTypes(**roles) for name, roles in types.items()})


class PartitionedCluster(Cluster):
    """Three nodes that replicate every partition. `leaders[g]` leads partition g in `terms[g]`.
    `notified` records the keepalives that leaders received."""

    def __init__(self, partitions: int = PARTITIONS) -> None:
        super().__init__()
        registry = Registry([*builtin(), PingedTally()])
        log_codec = CommandCodec(registry.messages())
        self.codec = codec()
        self.partitions = partitions
        groups = range(1, partitions + 1)
        self.replicas = {g: Replica(g, registry.machines(g), log_codec) for g in groups}
        self.leaders: dict[int, str | None] = {g: ENDPOINTS[g % 3] for g in groups}
        self.terms = dict.fromkeys(groups, 1)
        self.times_us = {g: 1_000_000 * g for g in groups}
        self.homeless: list[str] = []
        """Nodes that hold no copy of any partition, and do not know where one is."""
        self.notified: list[tuple[str, int, Ping]] = []
        self.stuck: list[int] = []
        """Partitions whose leader takes requests in and answers nothing."""

    def lead(self, group: int, endpoint: str | None) -> None:
        self.leaders[group] = endpoint
        if endpoint is not None:
            self.terms[group] += 1

    def kill(self, endpoint: str) -> list[int]:
        """The node is gone; nobody leads its groups now."""
        self.dead.append(endpoint)
        led = [group for group, leader in self.leaders.items() if leader == endpoint]
        for group in led:
            self.leaders[group] = None
        if self.leader == endpoint:
            self.elect(None)
        return led

    def total(self, group: int) -> int:
        machine: Any = self.replicas[group].machines["tally"]
        return int(machine.total)

    def handle(self, endpoint: str, frame: bytes) -> list[bytes]:
        plugin, _, request = self.codec.decode(frame, CLUSTER, (Kind.REQUEST,), first_contact=True)
        assert isinstance(request, RequestFrame)
        if not request.group:
            return super().handle(endpoint, frame)
        if endpoint in self.dead:
            return []
        self.requests.append((endpoint, plugin, request))
        if request.group in self.stuck:
            return []
        results = self._at_partition(endpoint, plugin, request)
        return self.codec.encode_response(
            plugin, CLUSTER, request.group, request.sequences, results
        )

    def _at_partition(self, endpoint: str, plugin: str, request: RequestFrame[Any]) -> list[Any]:
        leader, replica = self.leaders[request.group], self.replicas[request.group]
        count = len(request.operations)
        if endpoint in self.homeless:
            return [Failure(Code.UNKNOWN_GROUP, f"no group {request.group} here")] * count
        if endpoint != leader:
            named = (f"n{leader[-1]}",) if leader else ()
            return [Failure(Code.NOT_LEADER, "", named)] * count
        refusals = [self.refuse(plugin, operation) for operation in request.operations]
        if any(refusals):
            return [refusal or Failure(Code.BUSY) for refusal in refusals]
        if isinstance(request.operations[0], Ping):
            self.notified.append((endpoint, request.group, request.operations[0]))
            return [Pong(keepalive.number) for keepalive in request.operations]
        if isinstance(request.operations[0], Query):
            machine = replica.machines[plugin]
            return [machine.query(replica.moment, query) for query in request.operations]
        command = self._command(plugin, request, request.sequences, request.operations)
        control, self.replica = self.replica, replica
        time_us, self.time_us = self.time_us, self.times_us[request.group]
        try:
            return self._apply(command)
        finally:
            self.replica, self.time_us = control, time_us

    def _led(self, endpoint: str) -> tuple[tuple[int, int, int], ...]:
        led = [g for g, leader in self.leaders.items() if leader == endpoint]
        return tuple((g, self.terms[g], self.times_us[g]) for g in led)

    def _located(self, endpoint: str) -> Located:
        found = super()._located(endpoint)
        led, partitions = self._led(endpoint), self.partitions
        return Located(
            found.cluster, found.node, found.leader, found.term, found.log_time_us, found.members,
            led=led, partitions=partitions, supported=found.supported,
        )  # fmt: skip

    def _keepalive_response(self, request: RequestFrame[Any], keepalive: Any) -> Any:
        found = super()._keepalive_response(request, keepalive)
        assert isinstance(found, KeepAliveResponse)
        led, partitions = self._led(self.leader or ""), self.partitions
        return KeepAliveResponse(
            found.alive, found.kept_alive, found.leader, found.term, found.log_time_us,
            found.wait_states,
            led=led, partitions=partitions,
        )  # fmt: skip


class TallyClient(CoreClient):
    """A client that counts in partitions. Log time passes where there is a leader."""

    cluster: PartitionedCluster

    def __init__(self, cluster: PartitionedCluster, seed: int = 1, **settings: Any) -> None:
        super().__init__(cluster, seed, **settings)
        self.core.set_codec(codec(), ["tally"])
        self.reported: list[Call] = []

    def _move_to(self, now: float) -> None:
        for group, leader in self.cluster.leaders.items():
            if leader is not None:
                self.cluster.times_us[group] += round((now - self.now) * 1e6)
        super()._move_to(now)

    def submit(self, *calls: Call) -> None:
        for call in calls:
            self.core.submit(call, self.now)

    def add(self, group: int, amount: int = 1, *, waits: bool = False) -> Call:
        call = Call("tally", AddHere(amount), waits=waits, group=group)
        self.submit(call)
        self.exchange()
        return call

    def get(self, group: int) -> Call:
        call = Call("tally", GetHere(), group=group)
        self.submit(call)
        self.exchange()
        return call


class RecordingPlugin:
    """A client plugin that sends a number in keepalives and records its callbacks."""

    plugin = "tally"

    def __init__(self, client: TallyClient, groups: Iterable[int] = ()) -> None:
        self.client = client
        self.wanted = list(groups)
        self.number = 0
        self.flushed = 0
        self.gathered: list[Call] = []
        self.last_words: list[Call] = []
        self.received: list[tuple[int, int, float, Any]] = []
        self.notifications: list[Any] = []
        self.leaders: list[tuple[int, int]] = []
        self.due_at: float | None = None
        self.rang: list[float] = []

    def flush(self, now: float) -> None:
        self.flushed += 1
        calls, self.gathered = self.gathered, []
        self.client.submit(*calls)

    def groups(self) -> list[int]:
        return self.wanted

    def keepalive(self, group: int, now: float) -> Query | None:
        return Ping(self.number) if group in self.wanted else None

    def on_keepalive(
        self, group: int, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        self.received.append((group, term, sent_at, result))

    def on_notification(self, notification: Notification, now: float) -> None:
        self.notifications.append(notification)

    def on_leader(self, group: int, term: int, now: float) -> None:
        self.leaders.append((group, term))

    def deadline(self) -> float | None:
        return self.due_at

    def on_deadline(self, now: float) -> None:
        self.rang.append(now)
        self.due_at = None

    def close(self, now: float) -> None:
        self.client.submit(*self.last_words)
