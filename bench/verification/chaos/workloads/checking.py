"""Checks a round against a model, and draws what is wrong with it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from ...histories.history import Record, by_key
from ...histories.linearizability import Model, NotLinearizable, State, Undecided, check_key
from ...histories.models import ended, words
from ...histories.picture import in_svg, in_text, picture, picture_of
from ...histories.queues import Violation
from ...histories.window import explain
from .base import CheckResult

FAILURES_MAX = 5
"""Diagrams per round."""


class ModelChecker:
    """`carry(state, records)` gives a key's initial state for the next round. With `late`,
    operations with an unknown outcome may still take effect in that round."""

    def __init__(
        self, model: Model, carry: Callable[[State, Sequence[Record]], State], *, late: bool
    ) -> None:
        self._model = model
        self._carry = carry
        self._late = late
        self._states: dict[str, State] = {}
        self._unknown: dict[str, list[Record]] = {}

    def check(self, records: Sequence[Record]) -> CheckResult:
        checked = CheckResult(operations=len(records), counts=outcomes(records))
        for key, own in by_key(records).items():
            state = self._states.get(key, self._model.initial())
            search(checked, [*self._unknown.get(key, []), *own], self._model, state)
            self._states[key] = self._carry(state, own)
            if self._late:
                self._unknown[key] = [r for r in own if r.outcome == "unknown"]
        return checked


def search(checked: CheckResult, records: Sequence[Record], model: Model, state: State) -> None:
    """Check that one key's history is linearizable from `state`, and add the verdict."""
    verdict = check_key(records, model, initial=state)
    checked.keys += 1
    if isinstance(verdict, Undecided):
        checked.undecided += 1
    elif not isinstance(verdict, NotLinearizable):
        checked.configurations += verdict.configurations
    elif len(checked.failures) < FAILURES_MAX:
        drawn = picture(verdict.records, explain(verdict.records, model, state), model)
        checked.failures.append((drawn.title, in_text(drawn), in_svg(drawn)))


def outcomes(records: Sequence[Record]) -> dict[str, int]:
    """Count operations by action and outcome."""
    return dict(Counter(f"{record.action} {record.outcome}" for record in records))


def pictures(key: str, violations: Iterable[Violation]) -> list[tuple[str, str, str]]:
    """Draw violations as `CheckResult.failures`."""
    found = []
    for violation in violations:
        title = f"{key}: {violation.kind}: {violation.text}"
        drawn = picture_of(title, violation.records, _describe)
        found.append((title, in_text(drawn), in_svg(drawn)))
    return found


def _describe(record: Record) -> str:
    arguments = " ".join(words(value) for value in record.arguments.values())
    return f"{record.action} {arguments}".rstrip() + ended(record)
