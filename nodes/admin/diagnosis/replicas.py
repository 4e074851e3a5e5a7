"""Why responding members are not complete, caught-up voters where they should be."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from ....protocols.plugin import CONTROL
from ....protocols.raft.joining.bootstrap import UPDATE_PEERS
from ...monitoring.reasons import (
    WAIT,
    Cause,
    Reason,
    bodies_missing,
    group_reasons,
    no_room_for_bodies,
)
from ..report import Report
from .groups import GroupView
from .survey import Survey
from .zones import can_spread


def problems(
    survey: Survey, outages: Sequence[Reason], wrong_keys: Mapping[str, Reason]
) -> list[Reason]:
    """Leaves out what the `outages` explain. A node with a wrong key must correct that first."""
    explained = {outage.code for outage in outages}
    down = {group for outage in outages for group in outage.groups}
    return [
        replace(reason, next_step=wrong_keys.get(name, reason).next_step)
        for name, report in survey.reports.items()
        if name in survey.members or not survey.members
        for reason in _node_problems(report, survey.groups)
        if reason.code not in explained and not (reason.groups and down.issuperset(reason.groups))
    ]


def _node_problems(report: Report, groups: Sequence[GroupView]) -> list[Reason]:
    name = report.node
    # `missing_bodies` reports these, together with repairs.
    own = [reason for reason in report.process.health if reason.code != Cause.BODIES_MISSING]
    if report.process.disk_full:
        return own  # it follows no leader, for that reason alone
    if name in groups[CONTROL].members and report.raft.waiting_for:
        # It may not know that it is a member, and then advises `member add`.
        peers = ", ".join(report.raft.waiting_for)
        message = f"{name} is a member with an empty disk, and gets no response from {peers}"
        step = f"if they were replaced, {UPDATE_PEERS}; otherwise check that it can reach them"
        empty = Reason(Cause.JOINING, message, step)
        own = [empty if reason.code == Cause.JOINING else reason for reason in own]
    covered = {group for reason in own for group in reason.groups}
    rest = [group for group in groups if group.number not in covered and name in group.expected]
    return own + group_reasons(((group.number, group.defect(name)) for group in rest), name)


def spreading(survey: Survey) -> list[Reason]:
    """Whether the voters have yet to follow the zones. Other reasons cover a missing voter."""
    groups, control, zones = survey.groups, survey.control, survey.zones
    if any(group.relies_on(name) for name in survey.dead for group in groups):
        return []  # the repair has a reason of its own
    is_due = bool(zones) and any(name not in control.expected for name in control.voters)
    if can_spread(zones):
        is_due = is_due or any(group.has_majority_in_one(zones) for group in groups)
    message = "the voters are still being spread over the zones"
    return [Reason(Cause.SPREADING, message, WAIT)] if is_due else []


def room_shortage(report: Report) -> Reason | None:
    """Why a node cannot copy some of the bodies that it lacks."""
    groups = report.raft.groups.items()
    waiting = {n: state for n, state in groups if state.lacking_room}
    if not waiting:
        return None
    missing = {group: state.missing_bodies for group, state in waiting.items()}
    lacking = min(state.lacking_room for state in waiting.values())
    return no_room_for_bodies(report.node, missing, lacking)


def missing_bodies(reports: Mapping[str, Report]) -> list[Reason]:
    reasons = []
    for name, report in reports.items():
        groups = report.raft.groups.items()
        missing = {n: state.missing_bodies for n, state in groups if state.missing_bodies}
        if shortage := room_shortage(report):
            reasons.append(shortage)
            missing = {n: size for n, size in missing.items() if n not in shortage.groups}
        if missing:
            reasons.append(bodies_missing(name, missing))
    return reasons
