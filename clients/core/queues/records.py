"""The records of the queue client plugin: requests, queues, streams and leases."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, repeat
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import replace

from ....protocols.errors import Code
from ....protocols.plugin import Failure, GroupId, Message, Query
from ....protocols.queue.messages import (
    BLOCK,
    DROP_OLDEST,
    NO_OPTIONS,
    Declaration,
    Delivery,
    Put,
    QueueSettings,
    Retry,
    Row,
    RowOptions,
    Settlement,
    SomeSettings,
    Take,
)
from ....protocols.queue.settings import DEFAULTS, values_of
from ..policy import LONG_AGO, NEVER
from ..records import Call
from .declarations import Defaults, PassedSettings, expected_by, merged
from .pace import StartPace
from .prefetch import RecentDemand, hold_s
from .states import CLOSED, CURRENT, POLLING, DeliveryState, StreamState

PLUGIN = "queue"
ON_FULL = {BLOCK: "block", DROP_OLDEST: "drop_oldest"}

RETRY = -1
"""The verb of the `Settlement` that stands for a `Retry` within the client."""


class QueueState(msgspec.Struct, eq=False):
    """The client's state for one queue.

    - `group`: its partition; 0 while unknown.
    - `settings`: as last reported. `settings_stale`: they may have changed since `refreshed_at`.
    - `passed`: the settings of all the program's objects for it, of which the latest prevail.
      Requests name them as `expects`. `merges` marks the objects whose settings are among them.
    - `warning`: the last one about outranked settings, if it still holds.
    - `declared`: a declaration succeeded or is in flight (`declaring`), ahead of other requests.
    - `unsent_puts`, `settlements`: callers' requests to send at the end of the turn.
    - `automatic`: unsent settlements that no caller waits for, by (token, verb).
      `automatic_in_flight`: batches of them awaiting a response.
      `has_unsent_begin`: this turn has added a begun report.
      `releasing`: the tokens of its releases that the leader has yet to confirm.
    - `blocked`: puts waiting for space, in order. `unblocking`: how many are being retried.
      `refusal`: why they wait.
    - `get_stream`: the stream that all callers of `get` share.
    - `in_flight`, `put_bytes`: calls, and bytes of puts, awaiting a response.
    - `response_s`: how long the last declaration or settlement took, with its commit.
    - `takeable`: the leader's estimate of what a `Take` can get, plus this client's puts since.
      None: it gets nothing. `takes`: how many are in flight.
    - `client`: the id of the core that this belongs to.
    - `pace`: of the messages that are handed over, if the queue has a rate.
    """

    name: str
    group: GroupId = 0
    settings: QueueSettings | None = None
    passed: Declaration | None = None
    merges: object = msgspec.field(default_factory=object)
    expects: int = 0
    warning: str = ""
    declared: bool = False
    declaring: bool = False
    declare_error: Any = None
    settings_stale: bool = False
    refreshed_at: float = float("-inf")
    unsent_puts: list[PutRequest] = []
    settlements: list[SettleRequest] = []
    automatic: dict[tuple[int, int], tuple[Receipt, Settlement]] = {}
    automatic_in_flight: int = 0
    has_unsent_begin: bool = False
    releasing: dict[int, None] = {}
    blocked: deque[PutRequest] = msgspec.field(default_factory=deque)
    unblocking: int = 0
    refusal: Failure | None = None
    joins: list[Call] = []
    streams: dict[int, Stream] = {}
    get_stream: Stream | None = None
    in_flight: int = 0
    lingering_since: float | None = None
    put_bytes: int = 0
    response_s: float = 0.0
    takeable: int | None = None
    takes: int = 0
    client: int = 0
    pace: StartPace | None = None

    def __repr__(self) -> str:
        # A failed `deque.remove` formats its argument, which would reach every waiting request.
        return f"<QueueState {self.name!r}>"

    def is_declared_with(self, defaults: Defaults) -> bool:
        """Whether a request needs no declaration ahead of it. For any thread."""
        if not self.declared or self.declaring:
            return False
        if not isinstance(defaults, PassedSettings) or defaults.merged_into is self.merges:
            return True
        return defaults.declaration == self.passed

    def merge(self, defaults: Defaults) -> None:
        """Add a queue object's settings to `passed`, at its first use."""
        if isinstance(defaults, PassedSettings) and defaults.merged_into is not self.merges:
            passed = merged(self.passed, defaults.declaration)
            if passed is not self.passed:
                self.declared = False  # first, for other threads
                self.passed, self.expects = passed, expected_by(passed)
            defaults.merged_into = self.merges

    def forget_settings(self) -> None:
        self.declared = False
        self.passed, self.expects, self.merges = None, 0, object()

    def on_stored(self, count: int) -> None:
        """For any thread."""
        if (takeable := self.takeable) is not None:
            self.takeable = takeable + count

    @property
    def idle(self) -> bool:
        leaving = self.unsent_puts or self.settlements or self.automatic
        busy = leaving or self.blocked or self.joins or self.in_flight
        return not busy and all(stream.evictable for stream in self.streams.values())


UNKNOWN = QueueState("")
DEFAULT_SETTINGS = QueueSettings()


FIELDS = {
    "visibility": "visibility_us",
    "max_deliveries": "max_deliveries",
    "max_length": "max_length",
    "max_bytes": "max_bytes",
    "on_full": "on_full",
    "dead_retention": "dead_retention_us",
    "group_concurrency": "group_concurrency",
    "max_rate": "max_rate",
    "group_order": "group_order",
    "group_rate": "group_rate",
    "keep_cancelled": "keep_cancelled",
}
"""The field of `SomeSettings` for each keyword of `Client.queue`."""


class FullSettings(QueueSettings, frozen=True):
    """A queue object's settings, as it pickles. Waiting tasks hold these, so the name and module
    must not change, and new fields come last.

    `given` names the keywords of `Client.queue` that the program passed. The other values are
    defaults. In a pickle of 0.8, `given` is always empty.
    """

    dead_retention_us: int = 0
    given: tuple[str, ...] = ()
    group_concurrency: int = 1
    max_rate: str = ""
    group_order: bool = True
    group_rate: str = ""
    keep_cancelled: bool = False

    @classmethod
    def of(cls, defaults: Defaults) -> FullSettings:
        declaration = defaults.declaration if type(defaults) is PassedSettings else Declaration()
        passed = values_of(declaration.passed)
        given = tuple(keyword for keyword, field in FIELDS.items() if field in passed)
        return replace(cls(given=given), **values_of(declaration.defaults) | passed)

    def as_defaults(self) -> Defaults:
        values = {field: getattr(self, field) for field in DEFAULTS}
        passed = {FIELDS[keyword]: values.pop(FIELDS[keyword]) for keyword in self.given}
        defaults = {field: value for field, value in values.items() if value != DEFAULTS[field]}
        if not (passed or defaults):
            return DEFAULT_SETTINGS
        return PassedSettings(Declaration(SomeSettings(**passed), SomeSettings(**defaults)))


def settings_dict(settings: QueueSettings, dead_retention_us: int = 0) -> dict[str, Any]:
    """Convert settings to the keyword arguments of `Client.queue`."""
    return {
        "visibility": settings.visibility_us / 1e6,
        "max_deliveries": settings.max_deliveries,
        "max_length": settings.max_length or None,
        "max_bytes": settings.max_bytes or None,
        "on_full": ON_FULL.get(settings.on_full, "reject"),
        "dead_retention": dead_retention_us / 1e6 or None,
    }


class QueueRequest(Call, eq=False, kw_only=True):
    """A caller's request on the queue `key`. Requests are merged into batches, so `operation` only
    says whether it has effects. The queue is declared with `defaults`.
    Submitting sets `queue`."""

    plugin: str = PLUGIN
    operation: Message = DEFAULT_SETTINGS
    defaults: Defaults = DEFAULT_SETTINGS
    queue: QueueState = msgspec.field(default_factory=repeat(UNKNOWN).__next__)  # no Python call


class PutRequest(QueueRequest, eq=False, kw_only=True):
    """Messages to put. If it is `atomic`, they are stored all or none, and its result is their ids.
    Otherwise each row has a caller of its own, who gets a tuple with that row's id.

    - `split`: set while further callers may join it. It returns the `future` of the first few.
    - `singles`: the requests that have replaced it, one for each row. Rows are waited for, refused
      and cancelled singly.
    - `waits`: block while the queue is full, if its policy allows.
    - `sent`: it may have been stored.
    - `blocked`: waiting for space. `unblocked`: being retried after that.
    - `ticket`: its place among all producers, which it keeps if that retry is refused.
    - `redeclared`: how often the queue was recreated for it.
    - `options`: those of the rows that have any, by their place.
    - `part_of`: the batch that the rows belong to, and the place of the first in it.
    - `number`: submission order, which retries preserve.
    """

    is_direct_write = True
    batch_min = 256  # a row costs the nodes far less than an entry

    rows: list[Row]
    size: int = 0
    atomic: bool = False
    split: Callable[[int], Any] | None = None
    singles: Sequence[PutRequest] = ()
    sent: bool = False
    blocked: bool = False
    unblocked: bool = False
    ticket: int = 0
    redeclared: int = 0
    number: int = 0
    options: dict[int, RowOptions] = msgspec.field(default_factory=dict)
    part_of: tuple[str, int] | None = None

    @property
    def callers(self) -> int:
        return 1 if self.atomic else len(self.rows)


def put_operation(queue: QueueState, batch: Sequence[PutRequest]) -> Put:
    rows = tuple(chain.from_iterable([put.rows for put in batch]))
    if (part_of := batch[0].part_of) is not None:
        own = tuple(batch[0].options.values())
        return Put(
            queue.name,
            rows,
            True,
            queue.expects,
            options=own,
            batch=part_of[0],
            first_part=part_of[1],
        )
    if not any(map(attrgetter("options"), batch)):
        return Put(queue.name, rows, batch[0].atomic, queue.expects)
    options = [put.options.get(n, NO_OPTIONS) for put in batch for n in range(len(put.rows))]
    return Put.of(queue.name, rows, tuple(options), batch[0].atomic, queue.expects)


class SettleRequest(QueueRequest, eq=False, kw_only=True):
    """Up to `BATCH_ROWS` acks, nacks, releases and rejects, or one extend, or one `retry`.

    Its result is the outcome that all rows share, or else a list with that of each row. The outcome
    of a success is None. Without a `future`, no outcome is reported.

    - `leases`: of each row, or None where another process has received the message.
    - `is_shared`: further callers may join it until it is sent.
    - `refused`: the outcomes of last rows that found no room.
    """

    is_direct_write = True

    rows: list[Settlement]
    leases: list[Lease | None]
    is_shared: bool = False
    refused: Sequence[object] = ()
    retry: Retry | None = None


class JoinRequest(QueueRequest, eq=False, kw_only=True):
    """A wait until the queue is drained."""

    operation: Message = Query()


class Receipt(msgspec.Struct, eq=False):
    """A lease without its message. Schedules and retries keep this, so that they pin no body.

    - `acked`: an ack that went on in the background succeeded, so a repeated one does too.
    - `retried`: the verb of a settlement that goes on in the background. The program may repeat it.
    - `auto_extend`: extend the lease until the message is settled, next at `extend_at`.
    - `is_used`: returns a false value once the program has dropped the message.
    - `skipped_at`: when its loop went on to the next message. That does not count `in_block`.
    - `is_begun`: the leader has confirmed the report of its start, so it cannot be recalled.
    - `extended_until`: the lease lasts at least until then, by the last confirmed extension.
    - `renewing`: an extension waits for the queue's current visibility timeout.
    - `requested_until`: the end of the lease that the program asked for with `extend`.
    - `admitted_at`: when `may_start` last counted it towards the queue's rates.
    - `refusal`: a call of `nack`, `reject` or `release` that nobody has awaited yet.
    """

    queue: QueueState
    id: int
    token: int
    settled: bool = False
    acked: bool = False
    retried: int | None = None
    auto_extend: bool = False
    extend_at: float = NEVER
    renewing: bool = False
    requested_until: float = LONG_AGO
    is_begun: bool = False
    extended_until: float = LONG_AGO
    admitted_at: float = LONG_AGO
    skipped_at: float = NEVER
    in_block: bool = False
    is_used: Callable[[], object] = lambda: True
    refusal: Callable[[Any], Any] | None = None

    @property
    def is_held(self) -> bool:
        """An overdue task's message is `settled` for the task, but extended during its cleanup."""
        return self.auto_extend or not self.settled


NO_RECEIPT = Receipt(UNKNOWN, 0, 0)


class Lease(msgspec.Struct, eq=False, gc=False):
    """A message leased to this client. All times are on the local clock.

    The garbage collector does not follow it. So whatever keeps leases in a `QueueState` must drop
    them when the core closes.

    - `expires_at`, `ttl_at`: the end of the lease as delivered, and of the message's ttl.
    - `certain_until`: a start that is reported by then precedes any expiry or recall.
    """

    queue: QueueState
    delivery: Delivery
    expires_at: float
    ttl_at: float = NEVER
    certain_until: float = NEVER
    arrived_at: float = NEVER
    receipt: Receipt = msgspec.field(default_factory=lambda: NO_RECEIPT)

    def __post_init__(self) -> None:
        if self.receipt is NO_RECEIPT:
            self.receipt = Receipt(self.queue, self.delivery.id, self.delivery.token)

    @property
    def held_until(self) -> float:
        """Until when no other worker can get the message."""
        receipt = self.receipt
        if receipt.extended_until != LONG_AGO:
            return receipt.extended_until
        return self.expires_at if receipt.is_begun else min(self.expires_at, self.certain_until)

    @property
    def can_spare_a_delivery(self) -> bool:
        """Whether a crash in another message's handler may cost this one a delivery. That must not
        happen twice, or it could follow a poison message to the dead letters."""
        settings = self.queue.settings
        if self.delivery.deliveries > 1 or self.delivery.last:
            return False
        return settings is not None and settings.max_deliveries > 1


def leases_of(
    queue: QueueState, deliveries: Iterable[Delivery], certain_until: float, now: float
) -> list[Lease]:
    return [
        Lease(
            queue,
            one,
            now + one.left_us / 1e6,
            NEVER if one.ttl_us is None else now + one.ttl_us / 1e6,
            certain_until,
            now,
            Receipt(queue, one.id, one.token),
        )
        for one in deliveries
    ]


class Subscription(msgspec.Struct, eq=False):
    """The message source of one iterator or consumer. Its stream opens on first use."""

    name: str
    defaults: Defaults
    auto_extend: bool = False
    stream: Stream | None = None
    ended: bool = False
    client: int = 0
    """The id of the core that `stream` belongs to."""
    starts_directly: bool = False
    """Its receivers are workers, which may take a message from the buffer themselves."""
    until_dropped: bool = False
    """A lease's extensions also end once nothing refers to its message."""
    on_cancelled: Callable[[], None] | None = None
    """Called while a lease of this client in its queue is cancelled."""


class Unsubscribe(QueueRequest, eq=False, kw_only=True):
    """Ends a subscription and releases its prefetched messages."""

    subscription: Subscription


class Selector(msgspec.Struct, eq=False):
    """Receives from several subscriptions, one per queue, within one limit (`selecting/`).

    The core calls `on_result` with a list of `Lease`, or with the error that ends a subscription.
    Its room is what the owner has `allowed` so far, less what it has `received`. If it `is_strict`,
    a queue gets no turn while another has messages of a higher priority.
    """

    on_result: Callable[[Subscription, object], None]
    allowed: int = 0
    received: int = 0
    is_strict: bool = False


class Select(QueueRequest, eq=False, kw_only=True):
    """Reports a change of `Selector.allowed`, and adds subscriptions. Their ranks count from 1, or
    are all 0 if they take turns.

    The last one with `ranks` waits for as long as the selector runs, and fails if the core closes.
    """

    operation: Message = Query()
    selector: Selector
    ranks: dict[Subscription, int] = msgspec.field(default_factory=dict)


class KeepRequest(QueueRequest, eq=False, kw_only=True):
    """Has the core extend a lease until its message is settled."""

    lease: Lease


class Receiver(QueueRequest, eq=False, kw_only=True):
    """A caller waiting for up to `max_messages`. Its result is a list of `Lease`.

    Without a `subscription` it uses the queue's `get_stream`.

    - `confirms`: it waits until its start is committed, because it passes the message on.
    - `split`: set if it is *shared*, by `max_messages` callers that want one message each and have
      no deadline. It returns the `future` of the first few, which are served before the others.
    - `take`: its own request for messages (`takes.py`).
    - `is_queued`: it is among its stream's `receivers`, with `credit` as its part of `wanted`.
    - `overdue_at`: when its time ran out. `timeouts.py` then reads the queue (`is_reading`).
    - `closing`, `last_release`: the closed streams, and then the release, that this read follows.
    - `read_at`, `none_ready_at`: the first response to such a read, and the first with no message.
    """

    operation: Message = Query()
    subscription: Subscription | None = None
    stream: Stream = msgspec.field(default_factory=lambda: NO_STREAM)
    max_messages: int = 1
    nonblocking: bool = False
    confirms: bool = False
    split: Callable[[int], Any] | None = None
    take: Take | None = None
    is_queued: bool = False
    credit: int = 0
    overdue_at: float = NEVER
    is_reading: bool = False
    closing: list[Stream] | None = None
    last_release: int | None = None
    read_at: float = NEVER
    none_ready_at: float = NEVER

    @property
    def is_direct_write(self) -> bool:  # type: ignore[override]
        return self.subscription is None

    @property
    def callers(self) -> int:
        return self.max_messages if self.split else 1

    def repeated(self, deadline: float | None) -> Receiver:
        """Return a new request for the same caller."""
        return Receiver(
            key=self.key,
            defaults=self.defaults,
            subscription=self.subscription,
            max_messages=self.max_messages,
            nonblocking=self.nonblocking,
            confirms=self.confirms,
            deadline=deadline,
            waits=True,
        )


class Stream(msgspec.Struct, eq=False):
    """A credit-controlled flow of messages from a leader to receivers.

    Receivers:

    - `subscription`: its owner. The stream of `get` has none, and keeps no messages.
    - `wanted`: how many messages the `receivers` ask for. `overdue`: those with a `read_at`.
    - `confirming`: receivers that wait until the start of these messages is committed.
      `has_begun`: one such start has been.
    - `buffer`: the prefetch buffer, with `prefetch` as its target size. A worker thread may remove
      a message at any time. `is_stale`: the buffer goes back to the queue once nothing is in
      transit. Until then the stream serves no receiver, and has no credit.
    - `selector`: shares its room with other streams. Receivers are served only if it `has_room`.
      `is_watched`: the leader counts it as a worker even without credit.
      `is_spare`: see `ConsumerCredit`.

    Flow control:

    - `state`, `deliveries`: see `states.py`.
    - `known_token`: every delivery up to this token has arrived.
    - `allowance`: the credit that the leader still has.
    - `credit_request`: the number of the last keepalive with credit, which may have parked it.
    - `heard_at`: when the last keepalive that the leader answered was sent.
    - `is_congested`: its deliveries spend much of their lease in a full link.
    - `missing_token`: sent by the leader but not received by `missing_since`.
    - `park_at`: from when it may ask to be parked, if nothing changes.
    - `refresh_at`: while it is asleep, when it needs its next keepalive.
    - `report_at`: from when it may report again that it is busy.
    """

    queue: QueueState
    number: int
    subscription: Subscription | None = None
    state: StreamState = POLLING
    deliveries: DeliveryState = CURRENT
    receivers: deque[Receiver] = msgspec.field(default_factory=deque)
    wanted: int = 0
    overdue: dict[Receiver, None] = {}
    confirming: dict[Receiver, list[Lease]] = {}
    has_begun: bool = False
    selector: Selector | None = None
    has_room: bool = True
    is_watched: bool = False
    is_spare: bool = False
    buffer: deque[Lease] = msgspec.field(default_factory=deque)
    is_stale: bool = False
    prefetch: int = 0
    started: list[Lease] = []
    """What worker threads have taken from the buffer themselves, since the last turn."""
    recent: RecentDemand = msgspec.field(default_factory=RecentDemand)
    known_token: int = 0
    allowance: int = 0
    credit_request: int = 0
    heard_at: float = LONG_AGO
    is_congested: bool = False
    missing_token: int = 0
    missing_since: float = 0.0
    park_at: float = NEVER
    refresh_at: float = NEVER
    report_at: float = LONG_AGO

    def __repr__(self) -> str:
        return f"<Stream {self.number} of {self.queue!r}>"

    @property
    def demand(self) -> int:
        """How many more messages the waiting receivers need."""
        return max(0, self.wanted - len(self.buffer))

    @property
    def credit(self) -> int:
        """How many more messages the leader may lease to it."""
        if self.is_stale:
            return 0
        room = max(0, self.wanted + self.prefetch - len(self.buffer))
        return min(room, 1) if self.is_congested else room

    @property
    def is_reserved(self) -> bool:
        """Whether a selector has set room aside for all its credit."""
        return self.selector is not None and self.has_room and not self.prefetch

    @property
    def may_get_more(self) -> bool:
        return self.allowance > 0 or self.deliveries is not CURRENT

    @property
    def prefetches(self) -> bool:
        return self.subscription is not None and self.state is not CLOSED

    @property
    def idle(self) -> bool:
        busy = self.receivers or self.confirming or self.buffer or self.prefetch
        return not busy and not self.may_get_more

    @property
    def evictable(self) -> bool:
        """An open subscription is not, even if idle: it may be busy with a message."""
        return self.idle and not self.prefetches

    def resize_prefetch(self, taken: int, wanted: int, now: float) -> None:
        if self.prefetches:
            self.prefetch = self.recent.update(taken, wanted, self.queue.response_s, now)

    def stop_prefetch(self) -> None:
        self.prefetch = 0
        self.recent.reset()

    def oldest(self) -> Lease | None:
        try:
            return self.buffer[0]
        except IndexError:
            return None

    def oldest_if_unwanted(self, now: float) -> Lease | None:
        """Return the oldest buffered message if the buffer should go back to the queue."""
        oldest = self.oldest()
        if oldest is None or not self.prefetches:
            return oldest
        return oldest if self._has_waited_too_long(oldest, now) else None

    def holds_stale_messages(self, now: float) -> bool:
        """Whether the prefetched messages must not start, as the queue may have been paused since.
        A selector's consumer asks for itself."""
        oldest = self.oldest()
        if oldest is None or not self.prefetches or self.selector is not None:
            return False
        return self._has_waited_too_long(oldest, now)

    def _has_waited_too_long(self, lease: Lease, now: float) -> bool:
        return now - lease.arrived_at > hold_s(self.queue.response_s)

    def must_confirm(self, leases: Iterable[Lease], now: float) -> bool:
        """Whether the start of these messages must be committed before their handlers run."""
        for lease in leases:
            if now >= lease.certain_until:
                return True
            if not (lease.delivery.begun or (self.has_begun and lease.can_spare_a_delivery)):
                return True
        return False


NO_STREAM: Stream = Stream(UNKNOWN, 0, state=CLOSED)


def is_denied(result: object) -> bool:
    return type(result) is Failure and result.code is Code.PERMISSION_DENIED


def is_missing(result: object) -> bool:
    """Return whether the result says that the queue does not exist."""
    return type(result) is Failure and result.code is Code.NO_QUEUE
