"""Judging a round by a model, and remembering of each key what the next round begins with."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from ...histories.history import Record, by_key
from ...histories.linearizability import Model, NotLinearizable, State, Undecided, check_key
from ...histories.picture import in_svg, in_text, picture
from ...histories.window import explain
from . import Judged

FAILURES_MAX = 5
"""Pictures of one round: more tell nothing new."""


class ByModel:
    """`carry(state, records)` is what of a key must hold at the beginning of the next round.
    `late`: what is unknown at the end of a round may be done in the next one."""

    def __init__(
        self, model: Model, carry: Callable[[State, Sequence[Record]], State], *, late: bool
    ) -> None:
        self._model = model
        self._carry = carry
        self._late = late
        self._states: dict[str, State] = {}
        self._unknown: dict[str, list[Record]] = {}

    def judge(self, records: Sequence[Record]) -> Judged:
        judged = Judged(operations=len(records), counts=outcomes(records))
        for key, own in by_key(records).items():
            state = self._states.get(key, self._model.initial())
            unknown = self._unknown.get(key, [])
            verdict = check_key([*unknown, *own], self._model, initial=state)
            judged.keys += 1
            if isinstance(verdict, Undecided):
                judged.undecided += 1
            elif not isinstance(verdict, NotLinearizable):
                judged.configurations += verdict.configurations
            elif len(judged.failures) < FAILURES_MAX:
                window = explain(verdict.records, self._model, state)
                drawn = picture(verdict.records, window, self._model)
                judged.failures.append((drawn.title, in_text(drawn), in_svg(drawn)))
            self._states[key] = self._carry(state, own)
            if self._late:
                self._unknown[key] = [r for r in own if r.outcome == "unknown"]
        return judged


def outcomes(records: Sequence[Record]) -> dict[str, int]:
    """How many operations of each action ended how."""
    return dict(Counter(f"{record.action} {record.outcome}" for record in records))
