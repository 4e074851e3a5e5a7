"""Holds the queries that wait for the counts of a batch to change."""

from __future__ import annotations

from typing import Any

from ...common.long_polls import LongPolls
from ...plugin import GroupId, Port, Result
from ...waiting import PAUSE_PER_POLL_S
from ..messages import FoundBatch, GetBatch

PAUSE_S = 0.02
"""Each write to the partition could change a batch. Those within this time share one check."""


def batch_polls(port: Port, group: GroupId) -> LongPolls:
    def check(query: Any) -> tuple[Result, GetBatch | None]:
        result = port.machine(group).query(port.moment(group), query)
        batch = result.batch if type(result) is FoundBatch else None
        return result, query if batch and batch.counts == query.known else None

    return LongPolls(check, lambda: port.moment(group).number, PAUSE_S, PAUSE_PER_POLL_S)
