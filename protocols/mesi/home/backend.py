"""The interface between a home, which keeps cachers coherent, and the backend with its values."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from ...checking import select
from ...errors import STORE_FAULT, Code
from ...plugin import (
    Command,
    Failure,
    GroupId,
    IdempotencyKey,
    Internal,
    Port,
    Request,
    Result,
    leader_command,
)
from ..messages import (
    Cleared,
    Counted,
    Incremented,
    ListKeys,
    Name,
    Set,
    Taken,
    WriteBack,
    Written,
    WrittenMany,
)
from ..state.machine import CacheMachine
from ..state.table import Row
from .directory import Route

RETRY_S = 0.1

decode_result: Callable[[bytes], Result] = msgspec.msgpack.Decoder(
    Written | WrittenMany | Incremented | Counted | Taken | Cleared
).decode
"""Reads what an idempotency key keeps of a write."""

FetchKey = tuple[str, Name, int]


class Fetch(msgspec.Struct, frozen=True, gc=False):
    """A cacher's request for one line, sent in its message `number`, or a client's query."""

    cacher: str
    route: Route
    capacity: int
    name: Name
    mode: int
    number: int
    reply_to: tuple[Request, int] | None = None
    """The request and position of a `GetTtl`, `CheckCount` or `WatchKey`."""

    @property
    def key(self) -> FetchKey:
        """Equal for a fetch and its retries."""
        return self.cacher, self.name, self.mode


class Write:
    """A client's write in progress. A retry replaces `request`, so the latest copy is answered."""

    __slots__ = (
        "began_at",
        "dirty",
        "identity",
        "name",
        "operation",
        "position",
        "request",
        "result",
        "write_back",
    )

    def __init__(self, request: Request, position: int, began_at: float) -> None:
        self.request = request
        self.position = position
        operation: Any = request.operations[position]
        self.write_back: WriteBack | None = None
        """The client's operation, if `operation` stands in for it."""
        if type(operation) is WriteBack:
            sent = self.write_back = operation
            operation = Set(sent.cache, sent.key, sent.value, sent.ttl_us, sent.number)
        self.operation: Any = operation
        self.name: Name = (operation.cache, getattr(operation, "key", ""))
        self.began_at = began_at
        self.result: Result | None = None
        self.identity = (request.client, request.sequences[position])
        self.dirty = self.write_back is not None and self.write_back.term > 0
        """It carries a value that its client has already written locally."""

    @property
    def idempotency_key(self) -> IdempotencyKey | None:
        return self.request.keys.get(self.identity[1]) if self.request.keys else None

    def recorded(self, machine: CacheMachine) -> Result | None:
        """The result of the durable write that it repeats. A repeat needs no room."""
        key = self.idempotency_key
        data = key and machine.keyed.find(self.request.plugin, key)
        return decode_result(data) if data else None


class Host(Protocol):
    """What a backend may use of its home. `Home` documents the methods."""

    port: Port
    group: GroupId
    term: int
    machine: CacheMachine
    serving: bool
    serving_at: float
    until: float
    closed: bool

    def fill(
        self,
        fetch: Fetch,
        version: int = 0,
        value: bytes | None = None,
        ttl_us: int = -1,
        failure: Failure | None = None,
    ) -> None: ...
    def start_fetch(self, fetch: Fetch) -> None: ...
    def write(self, request: Request, position: int) -> None: ...
    def query(self, request: Request, position: int) -> None: ...
    def written(self, writes: Sequence[Write], results: Sequence[Result]) -> None: ...
    def committed(self, arrived_at: float) -> None: ...
    def reply(self, request: Request, position: int, result: Result) -> None: ...
    def read_barrier(self, done: Callable[[bool], None]) -> None: ...
    def refuse_waiting(self, fault: Failure) -> None: ...
    def suspend(self) -> None: ...
    def evicted(self, name: Name) -> None: ...
    def revoke(self, name: Name) -> None: ...
    def has_holders(self) -> bool: ...


class Callback:
    """The token of a proposal or store task. `done` gets the results, outcome or `Failure`,
    unless the home has closed."""

    __slots__ = ("done", "home", "only_writes")

    def __init__(self, home: Host, done: Callable[[Any], None], only_writes: bool = False) -> None:
        self.only_writes = only_writes
        """The proposal holds clients' writes, which concern no other home."""
        self.home = home
        self.done = done


class Backend(ABC):
    """Reads and writes the values of one home. It knows nothing of holders or invalidations."""

    ready = True
    """While false, the home serves no reads and calls `prepare` every turn."""

    remote = False
    """Reads complete later. Writes of one name then run one at a time, since each may have to read
    the result of the previous one."""

    @abstractmethod
    def read(self, fetch: Fetch) -> None:
        """Look up a value and pass it to `Host.fill`, now or later."""

    @abstractmethod
    def query(self, queries: list[tuple[Request, int]], began_at: float) -> int:
        """Answer `Size` and `ListKeys` through `Host.reply`. Return how many were taken."""

    @abstractmethod
    def write(self, write: Write) -> None:
        """Store a write and pass its result to `Host.written`, now or later."""

    @abstractmethod
    def peek(self, name: Name) -> Row | None:
        """Return the value of a name that was just written, if it is known without I/O."""

    @abstractmethod
    def deadline(self) -> float | None: ...

    @abstractmethod
    def on_deadline(self) -> None: ...

    def propose_writes(self) -> None:  # noqa: B027
        """Propose the writes that `write` has batched."""

    def fail_reads(self, failure: Failure) -> None:  # noqa: B027
        """The home closes: answer the requests that are held back."""

    # Only remote backends need the rest.

    def fault(self, cache: str) -> Failure | None:
        """Why no write to the cache can be stored at present."""
        return None

    def prepare(self) -> None:  # noqa: B027
        """Work towards `ready`."""

    def send_tasks(self) -> None:  # noqa: B027
        """Start the I/O that has been batched."""

    def read_in_progress(self, name: Name) -> object:
        """Identifies the unfinished read of a name. None without one."""
        return None

    def cancel_reads(self, name: Name) -> Sequence[Fetch]:
        """Abandon and return the reads in progress that a write of `name` may overtake."""
        return ()


def query_machine(home: Host, machine: CacheMachine, request: Request, position: int) -> None:
    """Answer a `Size` or `ListKeys`. Clients stop at an empty page, so a listing that found only
    expired keys continues in the next turn."""
    query: Any = request.operations[position]
    result = machine.list_keys(query) if type(query) is ListKeys else machine.size_of(query.cache)
    if isinstance(result, ListKeys):
        home.query(msgspec.structs.replace(select(request, [position]), operations=[result]), 0)
    else:
        home.reply(request, position, result)


def client_command(writes: Sequence[Write], request: Request, operations: list[Any]) -> Command:
    """Build a log entry under the client's sequence numbers, so that retries are deduplicated."""
    sequences = [write.request.sequences[write.position] for write in writes]
    return Command(
        request.plugin,
        request.client,
        request.session,
        request.done_below,
        request.not_after_us,
        sequences,
        operations,
        keys=request.keys and request.keys_of(sequences),
    )


def internal_command(operation: Internal) -> Command:
    return leader_command("mesi", [operation])


def retry_later(fault: Failure) -> Failure:
    """Refuse a request so that the client retries it, and reports `fault` at its timeout."""
    return Failure(Code.BUSY, fault.text, (STORE_FAULT,))
