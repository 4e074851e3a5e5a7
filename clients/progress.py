"""Reports the right error for a call of several requests that fails midway."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from .errors import NO_EFFECT_ERRORS, Indeterminate


@dataclass
class Progress:
    """Counts the keys or messages that the requests in its `with` block have changed.

    `Unavailable` and `Busy` promise that a call had no effect. So after the first change, the block
    raises `Indeterminate` in their place.
    """

    unit: str
    count: int = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self.count and isinstance(error, NO_EFFECT_ERRORS):
            text = f"the call has changed only some {self.unit}, at least {self.count}; repeat it"
            raise Indeterminate(f"{text}: {error}") from error
