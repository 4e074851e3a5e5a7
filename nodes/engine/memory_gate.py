"""Refuses the operations that add state while a replica is short of memory.

`protocols/limits/admission.py` has the rule. An operation's type declares whether it can add state,
and its plugin's hooks judge the single operation.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from ...protocols.hooks import PluginHooks, hook
from ...protocols.limits.admission import advice_for, refusal_for, refuses
from ...protocols.plugin import CONTROL, Failure, Plugin, Request, Shortage
from ...protocols.replica.replica import Replica
from ...protocols.traits import may_add_state


def memory_failures(
    request: Request, plugin: Plugin, replica: Replica, shortage: Shortage
) -> Mapping[int, Failure]:
    """The operations of a request that the leader refuses during a shortage, by position."""
    adds_state = hook(plugin, PluginHooks.adds_state)
    is_small_user = hook(plugin, PluginHooks.is_small_user)
    failures = {}
    for position, operation in enumerate(request.operations):
        kind = type(operation)
        if not may_add_state(kind) or _is_repeat(request, position, replica):
            continue
        own = _for_its_session(request, position, replica)
        if not adds_state(own, operation):
            continue
        if refuses(shortage, is_small_user(own, operation)):
            failures[position] = refusal_for(shortage, request.group, advice_for(kind))
    return failures


def _is_repeat(request: Request, position: int, replica: Replica) -> bool:
    """Whether the replica would answer with the result of an earlier copy."""
    sequence = request.sequences[position]
    sender = request.session if request.group == CONTROL else request.client
    if replica.has_applied(sender, sequence):
        return True
    key = request.keys.get(sequence) if request.keys else None
    operation: Any = request.operations[position]
    return key is not None and replica.keyed.is_known(
        request.plugin, key, operation, replica.moment
    )


def _for_its_session(request: Request, position: int, replica: Replica) -> Request:
    """The request, with the session that an operation acts for. A gateway acts for many."""
    principal = request.principals[position] if request.principals else 0
    return replace(request, session=replica.session_of(principal)) if principal else request
