"""Stateless validation of queue requests, and memory estimates for puts, before proposing."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ..checking import BAD_NAME, is_valid_name
from ..errors import Code
from ..plugin import Failure
from .bounds import (
    BATCH_PARTS_MAX,
    BODY_BYTES_MAX,
    CONSUMER_MAX,
    COUNT_MAX,
    CREDITS_MAX,
    DELAY_MAX_US,
    EVERY_MIN_US,
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    LATER_MAX_US,
    NAME_MAX,
    ROWS_MAX,
    SCHEDULE_BODY_BYTES_MAX,
    VISIBILITY_MAX_US,
    VISIBILITY_MIN_US,
    is_valid_rate,
)
from .messages import (
    BEGIN,
    BLOCK,
    DRAINED,
    EXTEND,
    KEEP,
    RAISE,
    REJECT,
    ROOM,
    CancelMessages,
    ClaimCancelled,
    Configure,
    ConfigureSettings,
    CountCauses,
    Declare,
    DeclareSettings,
    DeleteQueue,
    DeleteSchedule,
    Discard,
    FindMessages,
    GetActivity,
    GetBatch,
    GetStats,
    ListGroups,
    ListSchedules,
    OpenBatch,
    ParkConsumers,
    Peek,
    PeekMatches,
    Purge,
    Put,
    PutSchedule,
    QueueSettings,
    RecordLeases,
    Redrive,
    ReportBusy,
    RescheduleMessages,
    ResolveByCause,
    Retry,
    Row,
    Settle,
    SettleNamed,
    SettleOwn,
    SomeSettings,
    Take,
    UpdateCredit,
    WatchCondition,
    WatchQueues,
)
from .quotas import Weight
from .settings import NAMES, values_of, with_values
from .state.records import MESSAGE_BYTES, RECORD_BYTES, STEP, header_overhead

_NO_ROWS = Failure(Code.MALFORMED, f"put 1 to {ROWS_MAX} messages at once")
_BODY = Failure(Code.TOO_LARGE, f"a body has at most {BODY_BYTES_MAX} bytes")
_PRIORITY = Failure(Code.MALFORMED, "a priority is from -128 to 127")
_TIME = Failure(Code.MALFORMED, "a delay or ttl is from 0 to 100 years")
_CAUSES = Failure(
    Code.MALFORMED, f"a cause has at most {NAME_MAX} characters, and `above` is 0 or more"
)
_NAMES = Failure(Code.TOO_LARGE, f"group and dedup_id have at most {NAME_MAX} characters")
_HEADERS = Failure(
    Code.TOO_LARGE, f"at most {HEADERS_MAX} headers totalling {HEADER_BYTES_MAX} characters"
)
_SETTLEMENTS = Failure(Code.MALFORMED, f"settle 1 to {STEP} messages at once")
_SETTLEMENT = Failure(
    Code.MALFORMED,
    "the settlement verb must be from 0 to 5; a lease lasts from 1 ms to 12 h, a delay is at"
    " most 100 years",
)
_SETTINGS = Failure(
    Code.MALFORMED,
    "visibility is from 1 ms to 12 h, max_deliveries from 1; max_length and max_bytes are not"
    " negative; on_full is reject, drop_oldest or block; the dedup window is at most 366 days",
)
_RETENTION = Failure(Code.MALFORMED, "the retention of dead letters is from 0 to 366 days")
_RESET = Failure(Code.MALFORMED, f"only these settings can be reset: {', '.join(NAMES)}")
_IDS = Failure(Code.MALFORMED, f"name at most {STEP} messages at once; ids must not be negative")
_BAD_CREDIT = Failure(
    Code.MALFORMED,
    f"list at most {CREDITS_MAX} consumers at once; their numbers must not be negative",
)
_BAD_CONDITION = Failure(
    Code.MALFORMED, "wait for room for 1 to 10000 messages, or for a drained queue"
)
_TAKE = Failure(Code.MALFORMED, f"take 1 to {STEP} messages; a consumer is from 0 to 2**63 - 1")
_BATCH = Failure(Code.MALFORMED, f"a batch has a name, and at most {BATCH_PARTS_MAX} parts")
_THEN = Failure(Code.MALFORMED, "`then` has no delay, ttl or dedup_id, and room for a header")
_PARTS = Failure(Code.MALFORMED, "the parts of a batch are atomic, and have no key or dedup_id")
_KEY = Failure(
    Code.MALFORMED, f"a key has at most {NAME_MAX} characters, and each row needs its own options"
)
_SELECTION = Failure(
    Code.MALFORMED, f"select by either a key or a group, of at most {NAME_MAX} characters"
)
_STATE = Failure(Code.MALFORMED, "a state is ready, delayed, retrying, dead or all")
_RETRY = Failure(Code.MALFORMED, "a retry changes only the body, the headers and the delay")
_CONCURRENCY = Failure(Code.MALFORMED, "group_concurrency is 1 or more")
_RATE = Failure(Code.MALFORMED, "a rate is a count for a period, such as 20/s or 100/15m")
_TIMES = Failure(
    Code.MALFORMED, "a schedule has either a cron expression, or an interval from 0.1 s to 366 days"
)
_SCHEDULED_ROW = Failure(
    Code.MALFORMED,
    f"a schedule's message has at most {SCHEDULE_BODY_BYTES_MAX} bytes, and no delay or dedup_id",
)
_COUNT = Failure(Code.MALFORMED, "count must not be negative")


def _are_parts(put: Put) -> bool:
    """Whether it stores all of its rows or none, so that they get consecutive ids."""
    has_keys = any(own.key for own in put.row_options())
    return put.atomic and not has_keys and not any(row.dedup_id for row in put.rows)


def estimate_bytes(put: Put) -> Weight | Failure:
    """Validate a put and estimate the bytes of memory it needs."""
    rows = put.rows
    if not is_valid_name(put.queue):
        return BAD_NAME
    if not 1 <= len(rows) <= ROWS_MAX:
        return _NO_ROWS
    total, records = len(rows) * MESSAGE_BYTES, 0
    if put.batch and not _are_parts(put):
        return _PARTS
    if put.key or put.options:
        if len(put.row_options()) != len(rows):
            return _KEY
        for own in put.row_options():
            if len(own.key) > NAME_MAX or not KEEP <= own.if_exists <= RAISE:
                return _KEY
            records += bool(own.key)
    for row in rows:
        length = len(row.body)
        if length > BODY_BYTES_MAX:
            return _BODY
        total += length
        if (
            row.headers or row.delay_us or row.ttl_us or row.priority or row.group or row.dedup_id
        ):  # fmt: skip
            options = _estimate_option_bytes(row)
            if isinstance(options, Failure):
                return options
            total += options
            records += bool(row.delay_us or row.ttl_us or row.group or row.dedup_id)
    return Weight(total, records * (RECORD_BYTES + MESSAGE_BYTES))


def _estimate_option_bytes(row: Row) -> int | Failure:
    if not -128 <= row.priority <= 127:
        return _PRIORITY
    if not (0 <= row.delay_us <= DELAY_MAX_US and 0 <= row.ttl_us <= DELAY_MAX_US):
        return _TIME
    if row.delay_us and not _is_time(row.wall_us):
        return _TIME
    if len(row.group) > NAME_MAX or len(row.dedup_id) > NAME_MAX:
        return _NAMES
    total = sum(len(name) + len(value) for name, value in row.headers)
    if len(row.headers) > HEADERS_MAX or total > HEADER_BYTES_MAX:
        return _HEADERS
    return total + header_overhead(row) if row.headers else 0


def _is_time(wall_us: int) -> bool:
    """Whether it fits into 64 bits, also with a delay added."""
    return abs(wall_us) < 1 << 62


def _queue(operation: Any) -> Failure | None:
    return None if is_valid_name(operation.queue) else BAD_NAME


def _settings(settings: QueueSettings) -> Failure | None:
    good = (
        VISIBILITY_MIN_US <= settings.visibility_us <= VISIBILITY_MAX_US
        and 1 <= settings.max_deliveries <= COUNT_MAX
        and 0 <= settings.max_length <= COUNT_MAX
        and 0 <= settings.max_bytes <= COUNT_MAX
        and REJECT <= settings.on_full <= BLOCK
        and 0 <= settings.dedup_us <= LATER_MAX_US
    )
    return None if good else _SETTINGS


def _retention(dead_retention_us: int | None) -> Failure | None:
    return None if 0 <= (dead_retention_us or 0) <= LATER_MAX_US else _RETENTION


def _some_settings(some: SomeSettings) -> Failure | None:
    if some.group_concurrency is not None and not 1 <= some.group_concurrency <= COUNT_MAX:
        return _CONCURRENCY
    if not all(map(is_valid_rate, filter(None, (some.max_rate, some.group_rate)))):
        return _RATE
    settings, dead_retention_us = with_values(QueueSettings(), values_of(some))
    return _settings(settings) or _retention(dead_retention_us)


def _declare_settings(operation: DeclareSettings) -> Failure | None:
    passed, defaults = operation.declaration.passed, operation.declaration.defaults
    return _queue(operation) or _some_settings(passed) or _some_settings(defaults)


def _configure_settings(operation: ConfigureSettings) -> Failure | None:
    if not all(name in NAMES for name in operation.reset):
        return _RESET
    return _queue(operation) or _some_settings(operation.settings)


def _declare(operation: Declare) -> Failure | None:
    return (
        _queue(operation)
        or _settings(operation.settings)
        or _retention(operation.dead_retention_us)
    )


def _configure(operation: Configure) -> Failure | None:
    refused = _queue(operation) or _retention(operation.dead_retention_us)
    if refused is None and operation.settings is not None:
        return _settings(operation.settings)
    return refused


def _settle(operation: Settle) -> Failure | None:
    rows = operation.rows
    if not is_valid_name(operation.queue):
        return BAD_NAME
    if not 1 <= len(rows) <= STEP:
        return _SETTLEMENTS
    for row in rows:
        if row.verb:  # an ACK needs no check
            least = VISIBILITY_MIN_US if row.verb == EXTEND else 0
            most = VISIBILITY_MAX_US if row.verb == EXTEND else DELAY_MAX_US
            if not (0 < row.verb <= BEGIN and least <= row.argument_us <= most):
                return _SETTLEMENT
    return None


def _take(operation: Take) -> Failure | None:
    if not (1 <= operation.count <= STEP and 0 <= operation.consumer <= CONSUMER_MAX):
        return _TAKE
    return _queue(operation)


def _redrive(operation: Redrive) -> Failure | None:
    if len(operation.ids) > STEP or operation.above < 0:
        return _IDS
    return _queue(operation)


def _selection(request: CancelMessages | RescheduleMessages | Peek | PeekMatches) -> Failure | None:
    if (request.key and request.group) or len(request.key or request.group) > NAME_MAX:
        return _SELECTION
    return _queue(request)


def _edit(operation: CancelMessages | RescheduleMessages) -> Failure | None:
    return (
        _IDS if min(operation.ids, default=0) < 0 or operation.last < 0 else _selection(operation)
    )


def _reschedule(operation: RescheduleMessages) -> Failure | None:
    is_valid = 0 <= operation.delay_us <= DELAY_MAX_US and _is_time(operation.at_us)
    return _edit(operation) if is_valid else _TIME


def _retry(operation: Retry) -> Failure | None:
    row = operation.row
    if row.ttl_us or row.priority or row.group or row.dedup_id:
        return _RETRY
    weight = estimate_bytes(Put(operation.queue, (row,)))
    return weight if isinstance(weight, Failure) else None


def _put_schedule(operation: PutSchedule) -> Failure | None:
    schedule, row = operation.schedule, operation.schedule.row
    if not is_valid_name(schedule.name):
        return BAD_NAME
    is_interval = not schedule.cron and EVERY_MIN_US <= schedule.every_us <= LATER_MAX_US
    is_cron = not schedule.every_us and 0 < len(schedule.cron) <= NAME_MAX
    if not (is_interval or is_cron) or len(schedule.timezone) > NAME_MAX:
        return _TIMES
    if len(row.body) > SCHEDULE_BODY_BYTES_MAX or row.delay_us or row.dedup_id:
        return _SCHEDULED_ROW
    options = _estimate_option_bytes(row)
    if isinstance(options, Failure):
        return options
    return _HEADERS if len(row.headers) == HEADERS_MAX else _queue(operation)  # A run adds one.


def _open_batch(operation: OpenBatch) -> Failure | None:
    name, then = operation.name, operation.then or Row(b"")
    if not (0 < len(name) <= NAME_MAX and 0 <= operation.total <= BATCH_PARTS_MAX):
        return _BATCH
    if then.delay_us or then.ttl_us or then.dedup_id or len(then.headers) >= HEADERS_MAX:
        return _THEN
    weight = estimate_bytes(Put(operation.queue, (then,)))
    return weight if isinstance(weight, Failure) else None


def _resolve_by_cause(operation: ResolveByCause) -> Failure | None:
    if operation.above < 0 or any(len(cause) > NAME_MAX for cause in operation.causes):
        return _CAUSES
    return _queue(operation)


def _check_credit(operation: UpdateCredit) -> Failure | None:
    rows = operation.rows
    if len(rows) > CREDITS_MAX:
        return _BAD_CREDIT
    for row in rows:
        if min(row.consumer, row.known, row.credit, row.waiting) < 0 or row.consumer > CONSUMER_MAX:
            return _BAD_CREDIT
    return None


def _check_watch(operation: WatchCondition) -> Failure | None:
    room = 0 <= operation.size <= ROWS_MAX and min(operation.bytes, operation.ticket) >= 0
    if operation.condition not in (ROOM, DRAINED) or not room:
        return _BAD_CONDITION
    return _queue(operation)


def _check_watched(operation: WatchQueues) -> Failure | None:
    return None if all(is_valid_name(name) for name, _ in operation.queues or ()) else BAD_NAME


def _peek(operation: Peek) -> Failure | None:
    if min(operation.count, operation.delayed, operation.after, operation.id, operation.newest) < 0:
        return _COUNT
    return _selection(operation)


def _peek_matches(query: PeekMatches) -> Failure | None:
    if min(query.count, query.after, query.after_due_us) < 0:
        return _COUNT
    if query.state == "all":
        return _SELECTION if query.key or query.group else _queue(query)
    if query.state not in ("ready", "delayed", "retrying", "dead"):
        return _STATE
    return _selection(query) if query.key or query.group else _SELECTION


def _check_get_stats(operation: GetStats) -> Failure | None:
    if len(operation.prefix) > NAME_MAX or len(operation.after) > NAME_MAX:
        return BAD_NAME
    return None


CHECKS: Mapping[type[Any], Callable[[Any], Failure | None]] = {
    Declare: _declare,
    Configure: _configure,
    DeclareSettings: _declare_settings,
    ConfigureSettings: _configure_settings,
    Settle: _settle,
    SettleOwn: _settle,
    SettleNamed: _settle,
    Discard: _queue,
    ClaimCancelled: _queue,
    OpenBatch: _open_batch,
    GetBatch: _queue,
    CancelMessages: _edit,
    RescheduleMessages: _reschedule,
    PutSchedule: _put_schedule,
    DeleteSchedule: _queue,
    ListSchedules: _queue,
    RecordLeases: _queue,
    CountCauses: _queue,
    FindMessages: _queue,
    Take: _take,
    Purge: _queue,
    DeleteQueue: _queue,
    Redrive: _redrive,
    ResolveByCause: _resolve_by_cause,
    UpdateCredit: _check_credit,
    ParkConsumers: _check_credit,
    WatchCondition: _check_watch,
    WatchQueues: _check_watched,
    Peek: _peek,
    PeekMatches: _peek_matches,
    Retry: _retry,
    GetActivity: _queue,
    ListGroups: _queue,
    ReportBusy: _queue,
    GetStats: _check_get_stats,
}
"""Validators by request type. `Put` is validated by `estimate_bytes`."""
