"""Base class for plugins whose calls can wait. `clients/core/waits.py` is the client's side."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from .checking import ValidatingPlugin
from .common.long_polls import LongPolls
from .errors import Code
from .plugin import Failure, GroupId, NodeId, Query, Request, Result

PAUSE_PER_POLL_S = 0.0002
"""Any write can end any poll. So a group checks at most 5,000 a second, however busy it is."""

_LEADER_CHANGED = Failure(Code.NOT_LEADER, "the leader changed; retry")


def would_block(result: object) -> bool:
    return type(result) is Failure and result.code is Code.WOULD_BLOCK


class WaitingPlugin(ValidatingPlugin):
    """Holds a query that fails with WOULD_BLOCK until a write lets it succeed.

    The limit is the query's `linger_us`, and at most 2 s. With `wait=`, the client then repeats it.

    An override of `__init__`, `on_leader`, `deadline` or `on_deadline` must call this class's.
    """

    def __init__(self) -> None:
        super().__init__()
        self._long_polls: dict[GroupId, LongPolls] = {}

    def _reply_to_queries(self, request: Request, results: Sequence[Result]) -> None:
        if not any(map(would_block, results)):
            self.port.reply(request, results)
            return
        queries: Sequence[Any] = request.operations
        for sequence, query, result in zip(request.sequences, queries, results, strict=True):
            part = replace(request, sequences=[sequence], operations=[query])
            if would_block(result) and getattr(query, "linger_us", 0) > 0:
                self._polls_of(request.group).add(self.port, part, query, query.linger_us)
            else:
                self.port.reply(part, [result])

    def _polls_of(self, group: GroupId) -> LongPolls:
        if group not in self._long_polls:
            self._long_polls[group] = LongPolls(
                partial(self._check_poll, group),
                lambda: self.port.moment(group).number,
                pause_per_poll_s=PAUSE_PER_POLL_S,
            )
        return self._long_polls[group]

    def _check_poll(self, group: GroupId, query: Query) -> tuple[Any, Query | None]:
        try:
            result = self.port.machine(group).query(self.port.moment(group), query)
        except Exception as error:
            return error, None  # The port logs it, and fails only this query.
        return result, query if would_block(result) else None

    def on_leader(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        super().on_leader(group, leader, term)
        if (polls := self._long_polls.pop(group, None)) is not None:
            polls.fail(self.port, _LEADER_CHANGED)

    def deadline(self) -> float | None:
        times = [polls.deadline(self.port.now()) for polls in self._long_polls.values()]
        return min([time for time in times if time is not None], default=None)

    def on_deadline(self) -> None:
        for polls in self._long_polls.values():
            polls.serve(self.port)
