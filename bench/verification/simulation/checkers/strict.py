"""Checks that the clients of a strict run notice nothing."""

from __future__ import annotations

from .....clients.core.core import Call
from .....clients.errors import Empty, Timeout
from .....protocols.errors import Code
from .....protocols.lock.messages import Downgrade, Upgrade
from .....protocols.mesi.machine import NO_NUMBER
from .....protocols.plugin import Failure
from ..violation import Violation


class StrictChecker:
    """Accepts everything until it is `enabled`."""

    def __init__(self) -> None:
        self.enabled = False

    def forbid(self, what: str) -> None:
        if self.enabled:
            raise Violation(f"strict: {what}")

    def on_completed(self, client: str, call: Call) -> None:
        result = call.result
        if self.enabled and isinstance(result, Failure | Exception) and not _is_provoked(call):
            self.forbid(f"{client} gets {result!r} for {call.operation or type(call).__name__}")


def _is_provoked(call: Call) -> bool:
    """Whether a workload would get this error from an undisturbed cluster too."""
    result = call.result
    if isinstance(result, Failure):
        if result.code is Code.NOT_HELD and isinstance(call.operation, Upgrade | Downgrade):
            # It was sent before the client knew that its transaction was a deadlock's victim.
            return call.session is not None and bool(call.session.aborted)
        return result.code in (Code.WOULD_BLOCK, Code.DEADLOCK) or result == NO_NUMBER
    return call.waits and isinstance(result, Timeout | Empty)
