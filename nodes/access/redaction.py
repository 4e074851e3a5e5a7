"""Removes the names that a user may not read from responses and notifications."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from ...protocols.access import AccessPolicy, Status, policy_of
from ...protocols.errors import Code
from ...protocols.limits.catalog import Use
from ...protocols.lock.messages import AbortNotification, GraphEdges, LockEvents
from ...protocols.plugin import Cancelled, Failure, Plugin
from ...protocols.plugin_hosting.faults import without_words
from ...protocols.session.messages import ClientList, Described, KeepAliveResponse
from ...protocols.users.rules import CACHE, LOCK, METRICS, READ, Rights, Rule, parse_rule

_CONTROL_PLUGINS = ("session", "placement", "lock", "coordination")
"""Every user sees their totals."""

_MEASURED = ("queue", "topic", CACHE)
"""The kinds that a rule for metrics covers. Their status has names and figures, but no content."""

HIDDEN = "<hidden>"
"""Stands for a lock in a deadlock cycle, whose edges the client needs to find the victim."""


def redact_status(
    rights: Rights, status: dict[str, Any], plugins: Sequence[Plugin]
) -> dict[str, Any]:
    """A node's status as this user may see it."""
    if rights.user.admin:
        return status
    shown = without_plugin_errors(status)
    measured = _with_metrics(rights, plugins)
    for plugin in plugins:
        if plugin.name in status and plugin.name not in _CONTROL_PLUGINS:
            shown[plugin.name] = _section(measured, policy_of(plugin), status[plugin.name])
    victims = [
        {**victim, "cycle": [(*edge[:2], _lock(rights, edge[2])) for edge in victim["cycle"]]}
        for victim in status[LOCK]["victims"]
    ]
    shown[LOCK] = {**status[LOCK], "victims": victims}
    if overload := status.get("process", {}).get("overload"):
        shown["process"] = {**status["process"], "overload": {**overload, "clients": {}}}
    if limits := status.get("process", {}).get("limits"):
        uses = [redact_use(measured, use) for use in msgspec.convert(limits, list[Use])]
        shown["process"] = {**shown["process"], "limits": msgspec.to_builtins(uses)}
    return shown


def _with_metrics(rights: Rights, plugins: Sequence[Plugin]) -> Rights:
    """For a status only, a rule for metrics counts as the rules to read what it measures."""
    patterns = [rule.pattern for rule in map(parse_rule, rights.user.rules) if rule.kind == METRICS]
    if not patterns or any(policy_of(plugin).kind == METRICS for plugin in plugins):
        return rights  # The rules for a plugin of that name must not show anything else.
    added = tuple(str(Rule(kind, pattern, READ)) for kind in _MEASURED for pattern in patterns)
    return Rights(replace(rights.user, rules=rights.user.rules + added))


def without_plugin_errors(status: dict[str, Any]) -> dict[str, Any]:
    """A copy without the texts of plugins' exceptions, which can hold the data of any user."""
    shown = dict(status)
    if "raft" in status:
        shown["raft"] = {**status["raft"], "plugin_errors": {}}
    return shown


def redact_use(rights: Rights, use: Use) -> Use:
    return use.shown_to(partial(rights.allows, use.rule, READ))


def _section(rights: Rights, policy: AccessPolicy, section: Status) -> Status:
    if rights.allows_all(policy.kind, READ):
        return section
    if policy.status is None:
        return {}
    try:
        shown = policy.status(section, partial(rights.allows, policy.kind, READ))
        return msgspec.json.decode(msgspec.json.encode(shown), type=Status)
    except BaseException as error:  # Its text could hold a name.
        return {"error": f"the plugin's access_policy.status raised {type(error).__name__}"}


def _lock(rights: Rights, name: str) -> str:
    return name if rights.allows(LOCK, READ, name) else HIDDEN


def _failure(rights: Rights, failure: Failure) -> Failure:
    if failure.code is not Code.DEADLOCK:
        return without_words(failure)
    detail = list(failure.detail)
    detail[2::3] = [_lock(rights, name) for name in detail[2::3]]
    return replace(failure, detail=tuple(detail))


def _nested(
    rights: Rights, message: Cancelled | AbortNotification
) -> Cancelled | AbortNotification:
    return replace(message, failure=message.failure and _failure(rights, message.failure))


def _keepalive(rights: Rights, response: KeepAliveResponse) -> KeepAliveResponse:
    return replace(response, failures=tuple((n, _failure(rights, f)) for n, f in response.failures))


def _graph(rights: Rights, graph: GraphEdges) -> GraphEdges:
    edges = tuple(edge for edge in graph.edges if rights.allows(LOCK, READ, edge[2]))
    owners = {owner for edge in edges for owner in edge[:2]}
    return GraphEdges(edges, tuple(owner for owner in graph.owners if owner[0] in owners))


def _events(rights: Rights, found: LockEvents) -> LockEvents:
    return replace(found, events=tuple(e for e in found.events if rights.allows(LOCK, READ, e[1])))


def redact_described(plugins: Sequence[Plugin], rights: Rights, described: Described) -> Described:
    status = redact_status(rights, msgspec.json.decode(described.status), plugins)
    return Described(msgspec.json.encode(status))


def _own_clients(rights: Rights, found: ClientList) -> ClientList:
    return replace(found, clients=tuple(c for c in found.clients if c.user == rights.user.name))


REDACTIONS: dict[type[Any], Callable[[Rights, Any], Any]] = {
    Failure: _failure,
    Cancelled: _nested,
    AbortNotification: _nested,
    KeepAliveResponse: _keepalive,
    GraphEdges: _graph,
    LockEvents: _events,
    ClientList: _own_clients,
}
