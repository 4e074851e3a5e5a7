"""Publishes to one partition, in order: one batch is in flight, and the next gathers meanwhile."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from ....protocols.errors import Code
from ....protocols.plugin import Failure, GroupId
from ....protocols.topic.messages import (
    BATCH_BYTES_MAX,
    ITEMS_MAX,
    PLUGIN,
    Publish,
    Published,
    Row,
    size_of,
)
from ...errors import Busy, CoterieError, Indeterminate, Unavailable
from ..plugin import Call, ClientPort
from .records import PublishRequest

WAITING_MAX = 65_536


class Publisher:
    """`on_ready` asks for a `flush`."""

    def __init__(
        self, core: ClientPort, group: GroupId, on_ready: Callable[[Publisher], None]
    ) -> None:
        self._core = core
        self._group = group
        self._on_ready = on_ready
        self._waiting: deque[PublishRequest] = deque()
        self._sent: list[PublishRequest] = []
        self._numbered = 0

    def add(self, request: PublishRequest) -> None:
        if len(self._waiting) >= WAITING_MAX:
            text = f"{WAITING_MAX} messages wait to be published; wait for some to complete"
            self._core.complete(request, Busy(text))
            return
        self._numbered += 1
        request.sequence = self._numbered
        self._waiting.append(request)
        self._on_ready(self)

    def flush(self, now: float) -> None:
        if self._sent:
            return
        rows: list[Row] = []
        size = 0
        while self._waiting and len(rows) < ITEMS_MAX:
            request = self._waiting[0]
            row = (request.sequence, request.topic, request.body)
            size += size_of((row,))
            if rows and size > BATCH_BYTES_MAX:
                break
            rows.append(row)
            self._sent.append(self._waiting.popleft())
        if rows:
            keys = [(r.sequence, r.idempotency_key[0]) for r in self._sent if r.idempotency_key]
            call = Call(
                PLUGIN, Publish(tuple(rows), tuple(keys)), group=self._group, done=self._on_result
            )
            try:
                self._core.submit(call, now)
            except CoterieError as error:
                call.result = error
                self._on_result(call)

    def _on_result(self, call: Call) -> None:
        sent = self._sent
        self._sent = []
        result = call.result
        if type(result) is Published:
            for request, count in zip(sent, result.subscribers, strict=True):
                self._core.complete(request, count)
        elif topic := denied_topic(result):
            self._waiting.extendleft(reversed([one for one in sent if one.topic != topic]))
            for request in sent:
                if request.topic == topic:
                    self._core.complete(request, result)
        else:
            self._fail(sent, call)
        self._on_ready(self)

    def _fail(self, sent: list[PublishRequest], call: Call) -> None:
        error = call.result
        if isinstance(error, Unavailable):
            self.fail_waiting(error)  # or each batch would wait for a timeout of its own
            if call.copies > 0:
                error = Indeterminate(f"the message may have been published: {error}")
        for request in sent:
            self._core.complete(request, error)

    def fail_waiting(self, error: CoterieError) -> None:
        while self._waiting:
            self._core.complete(self._waiting.popleft(), error)


def denied_topic(result: object) -> str:
    """The topic for which a request was refused. A removed user's refusal names none."""
    if type(result) is Failure and result.code is Code.PERMISSION_DENIED and result.detail:
        return result.detail[0]
    return ""
