"""When a refusal is a call's outcome.

A node, or the client's own version check, refuses one copy of a request. Another copy may have been
applied, or may still be. So an error that promises no effect must be the answer to the last copy.

`NO_ROOM` answers all copies. A state machine returns it, so the group repeats it to any other copy.
"""

from __future__ import annotations

from ....protocols.errors import Code
from ....protocols.plugin import Failure, Query
from ...errors import CLASSES, NO_EFFECT_ERRORS, Indeterminate, Unsupported
from ..records import Call

_PROMISING = (*NO_EFFECT_ERRORS, Unsupported)


def is_premature(call: Call, failure: Failure) -> bool:
    """Whether `failure` would promise too much. `call.copies` must exclude the refused copy."""
    if isinstance(call.operation, Query) or failure.code is Code.NO_ROOM:
        return False
    return call.copies > 0 and CLASSES[failure.code] in _PROMISING


def unanswered_copy(failure: Failure) -> Indeterminate:
    """The outcome if the other copies stay without a response until the timeout."""
    return Indeterminate(
        f"the request may have been applied, although a copy of it was refused: {failure.text}"
    )
