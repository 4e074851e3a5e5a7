"""Responds to a frame of queries in which a `Peek` may need bodies from disk."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ...errors import Code
from ...plugin import Failure, GroupId, Result
from ..state.files import Files
from ..state.peeking import Selected
from .reader import BodyReader, Rows

FRAME_PEEKS_MAX, PEEKS_MAX = 3, 16
"""Peeks that may wait for the disk: of one frame, which bounds its response, and of a node."""

_BUSY = Failure(Code.BUSY, "too many peeks are waiting for the disk; retry later")
_UNREADABLE = Failure(Code.BUSY, "a message body is being repaired; retry later")


class PendingResponse:
    """The results of one frame. `reply` is called when the last has arrived."""

    def __init__(self, reply: Callable[[list[Result]], None]) -> None:
        self._reply = reply
        self._results: list[Result] = []
        self.waiting: list[Failure] = []
        """A distinct placeholder for each result that has not arrived."""

    def set(self, results: list[Result]) -> None:
        self._results = results
        if not self.waiting:
            self._reply(results)

    def resolve(self, placeholder: Failure, result: Result) -> None:
        self.waiting = [one for one in self.waiting if one is not placeholder]
        self.set([result if one is placeholder else one for one in self._results])


class Peeks:
    """The messages are chosen at once, and their bodies never change, so a late response is still
    linearizable."""

    def __init__(self, reader: BodyReader) -> None:
        self._reader = reader
        self._count = 0

    def run(
        self, group: GroupId, files: Files, selected: Selected, response: PendingResponse
    ) -> Result:
        if self._count >= PEEKS_MAX or len(response.waiting) >= FRAME_PEEKS_MAX:
            return _BUSY
        result, placeholder = selected.result, Failure(Code.BUSY)
        done = partial(self._on_rows, result, response, placeholder)
        rows = self._reader.rows(group, files, selected.records, done)
        if rows is not None:
            return result(rows)
        self._count += 1
        response.waiting.append(placeholder)
        return placeholder

    def _on_rows(
        self,
        result: Callable[[Rows], Result],
        response: PendingResponse,
        placeholder: Failure,
        rows: Rows | None,
    ) -> None:
        self._count -= 1
        response.resolve(placeholder, _UNREADABLE if rows is None else result(rows))
