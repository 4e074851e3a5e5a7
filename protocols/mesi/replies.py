"""Batches the results of a request's operations, which complete independently."""

from __future__ import annotations

from ..checking import select
from ..plugin import Port, Query, Request, Result, run_queries


class Replies:
    """Collects results until the end of the turn, then sends one response per request."""

    def __init__(self) -> None:
        self._gathered: dict[Request, tuple[list[int], list[Result]]] = {}

    def add(self, request: Request, position: int, result: Result) -> None:
        found = self._gathered.get(request)
        if found is None:
            found = self._gathered[request] = ([], [])
        found[0].append(position)
        found[1].append(result)

    def flush(self, port: Port) -> None:
        if self._gathered:
            gathered, self._gathered = self._gathered, {}
            for request, (positions, results) in gathered.items():
                if len(request.operations) == 1 == len(positions):
                    port.reply(request, results)
                    continue
                completed = select(request, positions)
                if isinstance(completed.operations[0], Query):
                    results = run_queries(results, lambda result: result)
                port.reply(completed, results)
