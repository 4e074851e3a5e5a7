"""Why data is unavailable, or the nodes disagree on their cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from ....protocols.plugin import GroupId
from ...monitoring.reasons import (
    Cause,
    Reason,
    awaits_longer_log,
    awaits_lost_writes,
    foreign_cluster,
    full_majority,
    group_reasons,
)
from ..report import Report
from .groups import GroupView
from .survey import Survey

SLOW_STEP = "look for overload, a CPU limit, swapping or a paused process; restart a hung node"


def no_response(is_any_slow: bool) -> Reason:
    if is_any_slow:
        message = "no node answers in time, but some accept connections"
        return Reason(Cause.UNAVAILABLE, message, SLOW_STEP)
    step = "start the nodes, or name others with --endpoints or COTERIE_ENDPOINTS"
    return Reason(Cause.UNAVAILABLE, "no node answers", step)


def problems(survey: Survey, quorum: bool, sampled_before: bool) -> list[Reason]:
    first, groups, reports = survey.first, survey.groups, survey.reports
    found = [
        foreign_cluster(first.node, first.cluster, report.node, report.cluster)
        for report in survey.foreign
    ]
    outages = {group.number: group.outage(quorum, sampled_before) for group in groups}
    blocked = [g.number for g in groups if outages[g.number] is Cause.UNAVAILABLE and g.is_full()]
    has_foreign = bool(found) or any(r.raft.foreign for r in reports.values())
    found += [
        _without_rash_recovery(outage, survey.control, has_foreign)
        for outage in group_reasons(pair for pair in outages.items() if pair[0] not in blocked)
    ]
    if blocked:
        found.append(full_majority(blocked))
    if quorum and not survey.partitions:
        found.append(Reason(Cause.UNAVAILABLE, "the partitions are not created yet", "retry"))
    return found + _withheld_votes(reports, [group.number for group in groups if not group.led])


def _without_rash_recovery(outage: Reason, control: GroupView, has_foreign: bool) -> Reason:
    """Recovery creates a cluster, so it is the wrong step while another one may be serving."""
    if has_foreign:
        step = "first find out which cluster holds your data; the other one may be serving"
    elif not control.members:
        step = (
            "no node that answers has data. If their cluster exists, name its other members with"
            " --endpoints; otherwise follow the nodes' own steps"
        )
    else:
        return outage
    return replace(outage, next_step=step)


def _withheld_votes(reports: Mapping[str, Report], leaderless: Sequence[GroupId]) -> list[Reason]:
    """The restarted nodes that keep a group from electing a leader (`vote_guard.py`)."""
    reasons = []
    for name, report in reports.items():
        states = {n: report.raft.replica(n) for n in leaderless}
        if groups := [number for number, state in states.items() if state.rolled_back]:
            reasons.append(awaits_lost_writes(name, groups))
        longer = {n: state.longer_logs for n, state in states.items() if state.longer_logs}
        if longer:
            holders = sorted({holder for held in longer.values() for holder in held})
            reasons.append(awaits_longer_log(name, holders, list(longer)))
    return reasons
