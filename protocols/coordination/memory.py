"""Tells which operations add state, and whose may use the reserve of a node short of memory."""

from __future__ import annotations

from typing import Any

from ..limits.names import SESSION_ALLOWANCE
from ..plugin import SessionId
from .messages import BreakBarrier, CheckFence, ClearEvent, ReleasePermits, ResetBarrier, SetEvent
from .store import BARRIER, EVENT, SEMAPHORE, PrimitiveStore

_WITHOUT_WAIT: dict[type[Any], int] = {
    ReleasePermits: SEMAPHORE,
    SetEvent: EVENT,
    ClearEvent: EVENT,
    BreakBarrier: BARRIER,
    ResetBarrier: BARRIER,
}
"""These end waits or holds. They add state only if they create their primitive."""


def adds_state(store: PrimitiveStore, operation: Any) -> bool:
    if type(operation) is CheckFence:
        return operation.name not in store.fences.tokens
    kind = _WITHOUT_WAIT.get(type(operation))
    if kind is None:
        return True
    is_stored = kind == EVENT and store.stays_set(operation.name)
    return not is_stored and (kind, operation.name) not in store.primitives


def is_small_user(store: PrimitiveStore, session: SessionId, operation: Any) -> bool:
    """Fences and set events outlast their session, so their user is their prefix."""
    if type(operation) is CheckFence:
        return store.fences.prefixes.has_few(operation.name)
    if type(operation) is SetEvent:
        prefixes = store.durable_prefixes if operation.durable else store.kept_events.prefixes
        if not prefixes.has_few(operation.name):
            return False
    held = max(len(store.uses.get(session, ())), len(store.rows.get(session, ())))
    return held < SESSION_ALLOWANCE
