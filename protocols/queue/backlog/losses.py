"""Lists the blocks that no member has, and gives them up at an operator's request.

Both requests ask every member afresh. They follow a linearizable read, because an entry of an
earlier leader may have replaced the file with an intact one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ...errors import Code
from ...plugin import Failure, GroupId, Port, Request, Result
from ...replica.body_files import BodyFile, RepairSource, Survey, lacking_blocks
from ..messages import Counted, GiveUpBodies, ListLostBodies, LostBodies, LostFile
from ..state.table import QueueTable
from .spilling import Spiller

PAGE_FILES = 200
PAGE_S = 0.5
"""A page of a listing ends after `PAGE_FILES` files, or with the first one after this time."""

_BUSY = Failure(Code.BUSY, "the partition is checking or rewriting a body file; retry later")
_LEADER_LOST = Failure(Code.LEADER_LOST, "this node just lost leadership; retry")
_GONE = Counted(0, found=False)


class Losses:
    """Serves one partition for one term, one request at a time. `wake` gives the plugin a turn."""

    def __init__(
        self,
        port: Port,
        group: GroupId,
        repair: RepairSource,
        spiller: Spiller,
        wake: Callable[[], object],
    ) -> None:
        self._port = port
        self._group = group
        self._repair = repair
        self._spiller = spiller
        self._wake = wake
        self._request: Request | None = None
        self._lost: dict[int, tuple[BodyFile, tuple[int, ...]]] = {}
        """The page so far: each file's version and lacking blocks."""
        self._page_ends_at = 0.0

    def close(self) -> None:
        self._reply(_LEADER_LOST)

    def on_request(self, request: Request) -> None:
        if self._request is not None:
            # The response to the first copy also serves a retry.
            if (request.client, request.sequences) != (
                self._request.client,
                self._request.sequences,
            ):
                self._port.reply(request, [_BUSY])
            return
        self._request = request
        operation = request.operations[0]
        if isinstance(operation, ListLostBodies):
            self._list(operation.after)
        else:
            assert isinstance(operation, GiveUpBodies)
            self._give_up(operation)

    def _reply(self, result: Result) -> None:
        if self._request is not None:
            self._port.reply(self._request, [result])
            self._request = None

    # --- listing ---

    def _list(self, after: int) -> None:
        self._lost = {}
        self._page_ends_at = self._port.now() + PAGE_S
        wanted = [
            (number, use.file)
            for number, use in sorted(self._table().shared.files.uses.items(), reverse=True)
            if number > after and self._repair.is_wanted(self._group, use.file)
        ]
        if wanted:
            self._survey_last(wanted)
        else:
            self._reply(LostBodies(()))

    def _survey_last(self, wanted: list[tuple[int, BodyFile]]) -> None:
        self._repair.survey(self._group, wanted[-1][1], partial(self._on_listed, wanted))

    def _on_listed(self, wanted: list[tuple[int, BodyFile]], survey: Survey) -> None:
        if self._request is None:
            return
        self._wake()
        number, file = wanted.pop()
        if None in survey.blocks and self._is_live(file):
            if survey.unheard:
                self._reply(LostBodies((), unheard=survey.unheard))
                return
            self._lost[number] = (file, lacking_blocks(survey.blocks))
        if wanted and len(self._lost) < PAGE_FILES and self._port.now() < self._page_ends_at:
            self._survey_last(wanted)
        else:
            self._reply(LostBodies(self._count_messages(), last=number if wanted else 0))

    def _count_messages(self) -> tuple[LostFile, ...]:
        uses, files = self._table().shared.files.uses, []
        for number, (file, blocks) in self._lost.items():
            counts = uses[number].count_by_queue(blocks) if number in uses else {}
            files.append(LostFile(file.number, file.size, blocks, tuple(sorted(counts.items()))))
        return tuple(files)

    # --- giving up ---

    def _give_up(self, operation: GiveUpBodies) -> None:
        for number, use in self._table().shared.files.uses.items():
            if use.file.number == operation.number:
                done = partial(self._on_rechecked, number, use.file, operation.blocks)
                self._repair.survey(self._group, use.file, done)
                return
        self._reply(_GONE)

    def _on_rechecked(
        self, number: int, file: BodyFile, confirmed: tuple[int, ...], survey: Survey
    ) -> None:
        if self._request is None:
            return
        self._wake()
        if not self._is_live(file):
            self._reply(_GONE)
        elif survey.unheard or lacking_blocks(survey.blocks) != confirmed:
            # Even if fewer blocks are lacking: someone may be copying the file back.
            self._reply(Counted(0))
        else:
            self._spiller.give_up(number, survey.blocks, partial(self._on_given_up, file))

    def _on_given_up(self, file: BodyFile, applied: bool) -> None:
        if applied:
            self._port.note(
                f"'coterie queue lost --give-up' gave up the lost blocks of body file {file.number}"
                f" of group {self._group}; their messages become dead letters"
            )
        self._reply(Counted(1) if applied else _BUSY)

    def _is_live(self, file: BodyFile) -> bool:
        return file.number in self._table().shared.files.ledger.live

    def _table(self) -> QueueTable:
        table = self._port.machine(self._group)
        assert isinstance(table, QueueTable)
        return table
