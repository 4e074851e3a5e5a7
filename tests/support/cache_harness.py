"""Runs one partition's cachers and homes without sockets, Raft or real time.

Messages stay in `wire` until the test delivers, drops or duplicates them. The test also confirms
read rounds and commits proposals. A deposed home runs on until `depose`. Every read is checked: it
must not return a version older than one observed before it began.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from coterie.nodes.stores.memory import MemoryStore
from coterie.protocols.common.term_stamp import stamped
from coterie.protocols.errors import Code
from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.handover import HandoverManager
from coterie.protocols.mesi.home.directory import GRACE_S
from coterie.protocols.mesi.home.embedded import EmbeddedBackend
from coterie.protocols.mesi.home.external import ExternalBackend
from coterie.protocols.mesi.home.home import Home
from coterie.protocols.mesi.memory import Memory
from coterie.protocols.mesi.messages import (
    BULK,
    Clear,
    Cleared,
    Configure,
    Delete,
    DeleteMany,
    Entry,
    HandoverAck,
    Invalidate,
    LeasesRenewed,
    LineGrants,
    LineRequests,
    Name,
    NearNotification,
    NearRequest,
    NearResponse,
    Owned,
    Resolve,
    Set,
    WriteBack,
    Written,
    WrittenMany,
)
from coterie.protocols.mesi.renewals import Renewals
from coterie.protocols.mesi.replies import Replies
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.store import Load
from coterie.protocols.mesi.timing import HOME_LEASE_S, TAKEOVER_S
from coterie.protocols.plugin import Command, Failure, Moment, Operation, Query, Request, Result
from coterie.protocols.records import CLUSTER_VERSION

from support.fake_port import FakePort

GROUP = 1
CACHE = "c"
OWN = "own"


class Stale(AssertionError):
    """A coherence guarantee was violated."""


class Log:
    """Replicated state with deduplication. `gone` has each name's last deletion or clear."""

    def __init__(self, version: int = CLUSTER_VERSION) -> None:
        self.gone: dict[Name, int] = {}
        self.machine = CacheMachine()
        self.moment = Moment(hints=[], cluster_version=version)
        self.responses: dict[tuple[int, int], Result] = {}

    def apply(self, command: Command, time_us: int) -> list[Result]:
        results = []
        moment = self.moment
        moment.time_us = max(moment.time_us, time_us)
        for sequence, operation in zip(command.sequences, command.operations, strict=True):
            key = (command.client, sequence)
            if not command.client or key not in self.responses:
                moment.number += 1
                self.responses[key] = self.machine.apply(moment, operation)
                resolved = isinstance(operation, Resolve) and operation.keep
                if isinstance(operation, Clear | Delete) or (resolved and operation.value is None):
                    name = (operation.cache, getattr(operation, "key", ""))
                    self.gone[name] = moment.number
                if isinstance(result := self.responses[key], WrittenMany):
                    self._note_bulk_deletion(operation, result.version)
            results.append(self.responses[key])
        return results

    def _note_bulk_deletion(self, operation: Any, first: int) -> None:
        keys = operation.keys if isinstance(operation, DeleteMany) else ()
        self.gone.update(((operation.cache, key), n) for n, key in enumerate(keys, first))


UNSURE = Failure(Code.STORE_UNSURE, "the store did not answer")


class Store(MemoryStore):
    """Its repr identifies its state, for the search."""

    def __repr__(self) -> str:
        return repr((self.run, self._fences, self._rows))


class HomePort(FakePort):
    """Records a home's pending read rounds, proposals and store tasks."""

    def __init__(self, harness: CacheHarness, term: int) -> None:
        self.harness = harness
        self.term = term
        self.node = f"home{term}"
        self.reads: list[Any] = []
        self.proposals: list[tuple[Command, Any]] = []
        self.tasks: list[tuple[Any, Any]] = []
        self.handovers: Node | None = None
        self.successor: Node | None = None
        """The node of the next term's home, until it is elected."""

    def now(self) -> float:
        return self.harness.now

    def machine(self, group: int) -> CacheMachine:
        return self.harness.log.machine

    def moment(self, group: int) -> Moment:
        return self.harness.log.moment

    def read(self, group: int, token: Any) -> None:
        self.reads.append(token)

    def propose(self, group: int, command: Command, token: Any) -> None:
        self.proposals.append((command, token))

    def store(self, group: int, task: Any, token: Any) -> None:
        self.tasks.append((task, token))

    def is_connected(self, client: int) -> bool:
        return str(client) not in self.harness.cut_off

    def note(self, text: str) -> None:
        """The cache's logs are not checked here."""

    def send(self, to: str, message: Any) -> None:
        self.harness.send(to, ("handover", message))

    def reply(self, request: Request, results: Sequence[Result]) -> None:
        for sequence, operation, result in zip(
            request.sequences, request.operations, results, strict=True
        ):
            if isinstance(operation, NearRequest):
                assert isinstance(result, NearResponse)
                self.harness.send(str(request.client), ("grants", result.grants))
            else:
                self.harness.responded(request.client, sequence, result)


class Node:
    """A node's part in handovers, and Raft's."""

    def __init__(self, harness: CacheHarness, term: int) -> None:
        self.transferring = False
        self.homes: dict[int, Home] = {}
        self.memory = Memory()
        self.manager = HandoverManager(self.homes, self.memory)
        self.manager.port, self.manager.transfers = HomePort(harness, term), self
        self.manager.wake = int

    def transfer_now(self, group: int, node: str) -> bool:
        self.transferring = True
        return True

    def is_transferring(self, group: int) -> bool:
        return self.transferring


class Reader:
    def __init__(self, harness: CacheHarness, name: str, capacity: int = 100) -> None:
        self.harness = harness
        node_of = partial(harness.node_of, name) if harness.by_node else None
        self.cacher = Cacher(name, harness.clock, harness.group_of, node_of=node_of)
        self.lru = self.cacher.open_lru("", capacity)
        harness.believes[name] = harness.term

    @property
    def name(self) -> str:
        return self.cacher.name


def thawed(things: dict[Any, Any]) -> list[Any]:
    """Return the values, skipping those that a lazy dict has not unpickled."""
    return list(getattr(things, "made", things).values())


HARNESS: Any = None
"""The harness of the running search; see `__reduce__`."""


class CacheHarness:
    """Homes by term, readers by name, and what is under way between them."""

    def __init__(
        self,
        readers: Sequence[str] = ("a", "b", "c"),
        *,
        serving: bool = True,
        external: bool = False,
        volatile: bool = False,
        by_node: bool = True,
        handovers: bool = False,
        idle: bool = False,
        version: int = CLUSTER_VERSION,
    ) -> None:
        """Without `by_node`, readers renew their leases as those of older releases do.
        `version` is the cluster's. The reader `OWN` is on the first home's node."""
        self.by_node, self.handovers = by_node, handovers
        self.idle = idle
        """Only real hits count as use. Otherwise readers renew whenever their timers run."""
        self.now = 0.0
        self.store = Store(self.clock, self.word) if external else None
        """None for the embedded backend."""
        self.late: list[Any] = []
        """Abandoned store tasks, which may still take effect."""
        self.single = False
        """Merge identical messages in flight."""
        self.cut_off: tuple[str, ...] = ()
        """Unreachable destinations."""
        self.log = Log(version)
        self.volatile = volatile
        if volatile:
            self.log.machine.apply(self.log.moment, Configure(CACHE, False, 0, 1))
        self.first_terms: dict[tuple[int, int], int] = {}
        """The term in which each volatile write was first sent."""
        self.term = 0
        self.homes: dict[int, Home] = {}
        self.ports: dict[int, HomePort] = {}
        self.wire: list[tuple[str, Any]] = []
        self.known: dict[Name, int] = {}
        """The highest version observed, by name."""
        self.dirty_until = 0.0
        """A local write counts as half a version, which readers must see until this time."""
        self.known_before: dict[tuple[int, int], list[int]] = {}
        """The same for each key of a write, when it began: it must get a higher one."""
        self.reads: list[tuple[Any, int, str]] = []
        """Reads that ended: who, version, state."""
        self.results: dict[tuple[int, int], Result] = {}
        self.pending: dict[tuple[int, int], Operation] = {}
        self.readers: dict[str, Reader] = {}
        self.believes: dict[str, int] = {}
        """By reader, the term whose home it sends to."""
        self.replies = Replies()
        self.elect()
        for name in readers:
            self.readers[name] = Reader(self, name)
        if serving:
            self.tick(TAKEOVER_S)
            self.run()
            assert self.home.serving

    def __reduce__(self) -> str:
        """Pickle by reference."""
        return "HARNESS"

    def clock(self) -> float:
        return self.now

    def word(self) -> str:
        return "word"

    def group_of(self, name: Name) -> int:
        return GROUP

    def node_of(self, reader: str, group: int) -> str:
        return f"home{self.believes[reader]}"

    @property
    def home(self) -> Home:
        return self.homes[self.term]

    def peek_home(self, term: int) -> Home | None:
        """Return a home for reading only."""
        return self.homes.get(term)

    # What tests do

    def elect(self, *, keep: bool = False) -> None:
        """Elect a new home. The old one's proposals are committed if `keep`, else lost."""
        before = self.ports.get(self.term)
        if before is not None and keep:
            for command, _ in before.proposals:
                self.log.apply(command, int(self.now * 1e6))
        if before is not None:
            before.proposals.clear()
        self.term += 1
        port = self.ports[self.term] = HomePort(self, self.term)
        backend = ExternalBackend if self.store is not None else EmbeddedBackend
        if self.handovers:
            port.handovers = (before and before.successor) or Node(self, self.term)
            port.successor = Node(self, self.term + 1)
            if before is not None:
                before.successor = None
        node, outputs = port.handovers, (self.replies, self.grant, self.announce)
        own = OWN if self.term == 1 else ""
        home = Home(port, GROUP, self.term, *outputs, backend, node and node.memory, None, own)  # type: ignore[arg-type]
        home.on_confirmed = self.limit_own if own else None
        self.homes[self.term] = home
        if node is not None:
            node.homes[GROUP] = home
            node.manager.on_opened(home)
        home.flush()

    def limit_own(self, group: int, term: int, until: float) -> None:
        if OWN in self.readers:
            self.readers[OWN].cacher.renewer.limit(group, term, until)

    def hand_over(self) -> None:
        """Begin a planned transfer. The test then calls `elect`, or `fail_transfer`."""
        assert self.ports[self.term].handovers.manager.begin(GROUP, f"home{self.term + 1}")
        self.settle(self.home)

    def fail_transfer(self) -> None:
        self.ports[self.term].handovers.transferring = False
        self.settle(self.home)

    def depose(self, term: int) -> None:
        """Close the home of an earlier term."""
        port, home = self.ports.pop(term), self.homes.pop(term)
        self.late += [task for task, _ in port.tasks if not isinstance(task, Load)]
        if port.handovers is not None:
            port.handovers.manager.on_closing(home)
        home.close()
        self.replies.flush(port)  # type: ignore[arg-type]

    def learn(self, reader: str) -> None:
        """A reader learns who the home is now."""
        one = self.readers[reader]
        self.believes[reader] = self.term
        one.cacher.led(GROUP)
        self.turn_of(one)

    def read(self, reader: str, key: str = "k", *, bounded: bool = False) -> Entry | None:
        """A read begins; its answer, if it is a hit."""
        one, name = self.readers[reader], (CACHE, key)
        line = one.lru.hit_bounded(name) if bounded else one.lru.hit(name)
        known = self.known.get(name, 0)
        waiter = (name, reader, known, bounded)
        if line is None:
            one.cacher.dirty.release(name)
            if name not in one.cacher.dirty.pending:  # A client would hold the read back.
                one.cacher.read(name, waiter, self.now, bounded=bounded)
            self.turn_of(one)
            return None
        entry = Entry(line.version, line.value or b"", line.state)
        self.ended(waiter, entry)
        return entry

    def read_at_home(self, term: int, key: str = "k") -> Entry | None:
        """A `Get` at the home of a term. None if it would go through the node's cacher."""
        name, entry = (CACHE, key), self.peek_home(term).read_now(CACHE, key, self.now)
        if entry is not None:
            self.ended((name, f"home{term}", self.known.get(name, 0), False), entry)
        return entry

    def ended(self, waiter: Any, entry: Any) -> None:
        name, reader, known, bounded = waiter
        if isinstance(entry, Failure):
            self.reads.append((reader, -1, entry.text))
            return
        version = entry.version or self.deleted(name)
        version += 0.5 * (entry.state == "M")
        if self.now >= self.dirty_until and not self.volatile:
            known = int(known)
        if self.volatile and not entry.version:
            version = int(known) + 0.5  # A value may be lost, but then must not come back.
        if version < known and not bounded:
            raise Stale(f"{reader} reads version {version} of {name} after {known} was told")
        if not bounded:
            self.known[name] = max(self.known.get(name, 0), version)
        self.reads.append((reader, entry.version, entry.state))

    def version_of(self, sequence: int, client: int = 99) -> int:
        """Return the version of a write that has returned. The list of holders uses some up."""
        result: Any = self.results[client, sequence]
        return int(result.version)

    def deleted(self, name: Name) -> int:
        """Return the version that an absent key counts as."""
        gone = self.log.gone
        return max(gone.get(name, 0), gone.get((name[0], ""), 0))

    def request(self, operation: Operation, sequence: int, client: int = 99) -> None:
        """A client sends an operation to the home of the present term."""
        self.pending[client, sequence] = operation
        if self.volatile:
            self.first_terms[client, sequence] = self.term
        keys = operation.keys if type(operation) in BULK else [getattr(operation, "key", "")]
        self.known_before[client, sequence] = [self.known.get((CACHE, key), 0) for key in keys]
        self.send(f"home{self.term}", ("request", client, sequence, operation))

    def set(self, value: bytes, sequence: int, key: str = "k", client: int = 99) -> None:
        self.request(Set(CACHE, key, value), sequence, client)

    def write_near(self, reader: str, operation: Any, sequence: int) -> None:
        """The client of a near cache writes; the cacher's name is its number."""
        number = self.readers[reader].cacher.begin_write((CACHE, operation.key), self.now)
        self.request(msgspec.structs.replace(operation, number=number), sequence, int(reader))

    def set_owned(self, reader: str, value: bytes) -> bool:
        """A write-back client sets "k". True if that was local."""
        one, name = self.readers[reader], (CACHE, "k")
        line = one.lru.lines.get(name)
        if line is not None and line.write(value, 0, self.now):
            if self.known[name] > line.version + 0.5:
                raise Stale(f"{reader} modifies version {line.version} after {self.known[name]}")
            self.known[name], self.dirty_until = line.version + 0.5, line.lease.until
            return True
        one.cacher.dirty.release(name)
        if name not in one.cacher.dirty.pending:
            number = one.cacher.begin_write(name, self.now)
            self.request(WriteBack(*name, value, 0, number, 100), 100 + number, int(reader))
        self.turn_of(one)
        return False

    def write_back(self, reader: str) -> None:
        self.readers[reader].cacher.dirty.release_all(keep=True)
        self.turn_of(self.readers[reader])

    def refuse_proposals(self) -> None:
        home, port = self.home, self.ports[self.term]
        proposals, port.proposals = port.proposals, []
        for _, token in proposals:
            token.done(Failure(Code.BUSY, "refused"))
        self.settle(home)

    def clear(self, sequence: int) -> None:
        self.request(Clear(CACHE), sequence)

    def evict(self) -> None:
        """The home runs out of memory for volatile values."""
        home = self.home
        if CACHE in home.backend.volatile.machine.tables:
            home.backend.volatile.machine.shrink(CACHE, 0)
            self.settle(home)

    def retry(self, sequence: int, client: int = 99) -> None:
        operation = self.pending[client, sequence]
        self.send(f"home{self.term}", ("request", client, sequence, operation))

    def confirm(self, term: int | None = None) -> None:
        """The rounds this home has asked for are confirmed."""
        term = self.term if term is None else term
        assert term == self.term, "a deposed leader confirms nothing"
        home, port = self.homes[term], self.ports[term]
        reads, port.reads = port.reads, []
        for read in reads:
            home.confirmed(read)
        home.flush()  # it may be ready to serve now
        self.settle(home)

    def commit(self) -> None:
        """What the home of the present term proposed is applied."""
        home, port = self.home, self.ports[self.term]
        proposals, port.proposals = port.proposals, []
        for command, token in proposals:
            results = self.log.apply(command, int(self.now * 1e6))
            token.done(results)
        self.settle(home)

    def execute(self, *, unsure: bool = False) -> None:
        """The store does the home's next task; `unsure`: it times out, and may be done later."""
        assert self.store is not None
        home, port = self.home, self.ports[self.term]
        task, token = port.tasks.pop(0)
        if unsure:
            self.late += [task] if not isinstance(task, Load) else []
        token.done(UNSURE if unsure else self.store.execute(GROUP, task))
        home.flush()
        self.settle(home)

    def land(self, place: int = 0) -> None:
        """A task that nobody waits for is carried out."""
        assert self.store is not None
        self.store.execute(GROUP, self.late.pop(place))
        for one in self.readers.values():
            self._check_stored(one)

    def tick(self, seconds: float, *, wake: bool = True) -> None:
        """Advance time; with `wake`, also run the readers' timers."""
        self.now += seconds
        for home in list(self.homes.values()):
            due = home.deadline()
            if due is not None and due <= self.now:
                home.on_deadline()
            home.flush()
            self.settle(home)
        for name in list(self.readers) if wake else ():
            self.wake(name)

    def wake(self, reader: str) -> None:
        one = self.readers[reader]
        one.cacher.on_deadline(self.now)
        self.turn_of(one)

    def deliver(self, place: int = 0, *, keep: bool = False) -> None:
        """A message arrives; `keep`: and will come once more."""
        to, message = self.wire[place] if keep else self.wire.pop(place)
        kind = message[0]
        if kind == "handover":
            self._handover_message(int(to[4:]), message[1])
        elif kind in ("line_requests", "renew", "request"):
            home = self.homes.get(int(to[4:]))
            if home is None:
                return
            if kind == "line_requests":
                home.on_line_requests(message[1], message[1], message[2])
            elif kind == "renew":
                renewals = Renewals(home.port, {GROUP: home})
                renewals.add(message[1], message[2], partial(self.renewed, message[1]))
                renewals.flush()
            else:
                self._requested(home, *message[1:])
            home.flush()
            self.settle(home)
        else:
            one = self.readers.get(to)
            if one is None:
                return
            if kind == "grants":
                one.cacher.granted(GROUP, message[1])
            elif kind == "renewed":
                one.cacher.renewed(message[1])
            elif kind == "written":
                self._written(one, *message[1:])
            else:
                one.cacher.invalidated(message[1])
            self.turn_of(one)

    def _handover_message(self, term: int, message: Any) -> None:
        """One node leads all terms after the sender's."""
        sender = f"home{message.term}"
        if type(message) is not HandoverAck and term > self.term:
            self.ports[self.term].successor.manager.on_message(sender, message)
            return
        home = self.homes.get(term if type(message) is HandoverAck else self.term)
        if home is not None:
            home.port.handovers.manager.on_message(sender, message)
            self.settle(home)

    def drop(self, place: int = 0) -> None:
        self.wire.pop(place)

    def run(self, *, lose: str = "") -> None:
        """Deliver all, confirm and commit, until nothing is under way. `lose`: a kind of message
        that never arrives."""
        for _ in range(10_000):
            port = self.ports[self.term]
            if self.wire:
                if lose and self.wire[0][1][0] == lose:
                    self.drop()
                else:
                    self.deliver()
            elif port.proposals:
                self.commit()
            elif port.reads:
                self.confirm()
            elif port.tasks:
                self.execute()
            else:
                return
        raise AssertionError("it goes round in circles")

    def restart(self, reader: str) -> None:
        """The reader's process dies, and another takes its place."""
        del self.readers[reader], self.believes[reader]
        self.readers[f"{reader}'"] = Reader(self, f"{reader}'")

    # What homes and readers send

    def send(self, to: str, message: Any) -> None:
        if to not in self.cut_off and not (self.single and (to, message) in self.wire):
            self.wire.append((to, message))

    def grant(self, group: int, route: Any, cacher: str, grants: LineGrants) -> None:
        self.send(cacher, ("grants", grants))

    def renewed(self, cacher: str, response: LeasesRenewed) -> None:
        self.send(cacher, ("renewed", response))

    def notify(self, client: int, notification: NearNotification) -> None:
        self.send(str(client), ("grants", notification.grants))

    def announce(self, message: Invalidate) -> None:
        """Broadcast only to affected readers; for the others this equals message loss."""
        keys = [key for key, _, _ in message.rows]
        owing = {name for _, _, holders in message.rows for name in holders}
        for name, one in self.readers.items():
            open_here = [n for n, _ in one.cacher.flights] + list(one.cacher.writes)
            if name in owing or any("" in keys or n[1] in keys for n in open_here):
                self.send(name, ("invalidate", message))

    def turn_of(self, one: Reader) -> None:
        for write in one.cacher.begin_write_backs(self.now):
            self.request(write, 100 + write.number, int(one.name))
        if not self.idle:
            one.cacher.renewer._hits = -1
        for group, line_requests in one.cacher.flush(self.now):
            assert group == GROUP
            # A renunciation goes to the node that asked, which may lead a later term by now.
            term = max(self.believes[one.name], line_requests.renounced)
            self.send(f"home{term}", ("line_requests", one.name, line_requests))
        for node, renewal in one.cacher.take_renewals(self.now):
            self.send(node, ("renew", one.name, renewal))
        responded, one.cacher.completed = one.cacher.completed, []
        for waiter, entry in responded:
            self.ended(waiter, entry)

    def settle(self, home: Home) -> None:
        home.settle()
        if home.port.handovers is not None:
            home.port.handovers.manager.flush()
            home.flush()
        self.replies.flush(self.ports[home.term])  # type: ignore[arg-type]

    def _requested(
        self, home: Home, client: int, sequence: int, operation: Operation | Query
    ) -> None:
        not_after = stamped(60_000_000, self.first_terms.get((client, sequence), 0))
        request = Request("mesi", client, 0, GROUP, 0, not_after, [sequence], [operation], "writer")
        if (
            self.volatile
            and type(operation) is Set
            and (done := home.write_now(request, operation))
        ):
            self.responded(client, sequence, done)
            return
        home.write(request, 0)

    def responded(self, client: int, sequence: int, result: Result) -> None:
        """Count the write as returned at once, which is the strictest case."""
        if isinstance(result, Failure):
            return
        operation: Any = self.pending[client, sequence]
        if isinstance(result, Cleared):
            for name in self.known:
                self.known[name] = max(self.known[name], result.version)
        elif isinstance(result, WrittenMany):
            is_repeated = self.results.get((client, sequence), result).version != result.version
            if is_repeated and type(operation) is not DeleteMany:
                raise Stale("a write was applied twice")
            befores = zip(operation.keys, self.known_before[client, sequence], strict=True)
            for version, (key, before) in enumerate(befores, result.version):
                if version <= before:
                    raise Stale(f"a write got version {version} after {before} was told")
                self.known[CACHE, key] = max(self.known.get((CACHE, key), 0), version)
        elif isinstance(result, Written | Owned):
            name = (operation.cache, operation.key)
            [before] = self.known_before[client, sequence]
            if (
                self.volatile
                and self.results.get((client, sequence), result).version != result.version
            ):
                raise Stale("a write was applied twice")
            done = getattr(result, "done", True)
            if getattr(operation, "term", 0):
                if done and operation.version + 0.5 < self.known[name] < result.version:
                    raise Stale(f"a write-back overwrote version {self.known[name]}")
                if not done and self.now < self.dirty_until:
                    raise Stale("a write-back was refused while its lease held")
            if done and result.version <= before:
                raise Stale(f"a write got version {result.version} after {before} was told")
            self.known[name] = max(self.known.get(name, 0), result.version)
        if getattr(operation, "number", 0):
            self.send(str(client), ("written", sequence, result))
        else:
            self.results[client, sequence] = result

    def _written(self, one: Reader, sequence: int, result: Result) -> None:
        """The answer has come to a client with a near cache; a second copy says nothing."""
        key = (int(one.name), sequence)
        if key not in self.results:
            self.results[key] = result
            wrote: Any = self.pending[key]
            name, value = (wrote.cache, wrote.key), getattr(wrote, "value", b"")
            ttl_us = getattr(wrote, "ttl_us", 0)
            if getattr(wrote, "term", 0):
                one.cacher.end_write_back(name)
            one.cacher.end_write(name, wrote.number, GROUP, result, value, ttl_us)

    # Invariants

    def check(self) -> None:
        """Check the parts that were touched since the last thaw."""
        for home in thawed(self.homes):
            home.check()
            for busy in home.writes.batches.values():
                owing = busy.invalidation.owing if busy.invalidation else ()
                if owing and self.now > busy.began_at + HOME_LEASE_S + 2 * GRACE_S:
                    late = min(holder.until for holder in owing)
                    if self.now < late:
                        raise Stale("a write waits for a lease that was renewed meanwhile")
        if self.peek_home(self.term).serving:
            for one in self.readers.values():
                if any(
                    line.lease.term < self.term and self.now < line.lease.until
                    for line in one.lru.lines.values()
                ):
                    raise Stale(f"the new home serves while {one.name} may read an earlier line")
            for term in self.homes:
                if term < self.term and self.now < self.peek_home(term).until:
                    raise Stale(f"the new home serves while that of term {term} may")
        for one in thawed(self.readers):
            one.cacher.check()
            self._check_recorded(one)
            if self.store is not None:
                self._check_stored(one)

    def check_progress(self) -> None:
        """Unfinished writes wait for something other than each other."""
        home = self.peek_home(self.term)
        port, batches = home.port, home.writes.batches.values()
        if self.store is not None or port.proposals or port.reads:
            return
        if batches and not any(one.invalidation and one.invalidation.owing for one in batches):
            raise Stale(f"the writes of {list(home.writes.batches)} wait for each other")

    def _check_stored(self, one: Reader) -> None:
        """What is read under the present home is what the store has, unless it is being written."""
        for name, line in one.lru.lines.items():
            busy = name in self.home.writes.batches or (name[0], "") in self.home.writes.batches
            if busy or line.lease.term != self.term or self.now >= line.lease.until:
                continue
            assert self.store is not None
            row = self.store._rows.get(GROUP, {}).get(name)
            version = row.version if row is not None and row.value is not None else 0
            if line.version != version:
                raise Stale(f"{one.name} reads version {line.version}, the store has {version}")

    def _check_recorded(self, one: Reader) -> None:
        """Whoever reads a line is recorded for it."""
        for name, line in one.lru.lines.items():
            home = self.peek_home(line.lease.term)
            if home is None or self.now >= line.lease.until:
                continue
            holders = [holder.name for holder in home.directory.live_holders(name, self.now)]
            if one.name not in holders:
                raise Stale(f"{one.name} may read {name}, and its home does not know")
            if line.owned and len(holders) > 1:
                raise Stale(f"{one.name} may modify {name}, which others hold")


__all__ = ["CACHE", "GROUP", "Reader", "Stale", "LineRequests", "CacheHarness"]
