"""Members that are silent, dead or leaving, and nodes that are no members."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from ...monitoring.reasons import WAIT, Cause, Reason, describe_groups
from .outages import SLOW_STEP
from .survey import Survey


def silent(survey: Survey, has_keys: bool, quorum: bool) -> Iterator[Reason]:
    responding = [*survey.reports, *(report.node for report in survey.foreign)]
    for name in survey.members:
        if name in survey.dead:
            continue
        if name in survey.slow:
            message = f"{name} does not answer in time, but accepts connections"
            yield Reason(Cause.UNREACHABLE, message, SLOW_STEP)
        elif name not in responding:
            step = _step(name, has_keys, quorum)
            yield Reason(Cause.UNREACHABLE, f"{name} does not answer", step)


def dead(survey: Survey, has_keys: bool, quorum: bool) -> Iterator[Reason]:
    """A dead member holds up replication only until it is replaced, and again when it returns."""
    replaced = []
    for name in survey.dead:
        if name in survey.reports:
            # It may have returned, or be cut off from all but us.
            message = f"{name} responds here, but counts as dead until the cluster hears from it"
            step = f"if this lasts, check the network between {name} and the other nodes"
            yield Reason(Cause.REPAIRING, message, step)
        elif held := [group.number for group in survey.groups if group.relies_on(name)]:
            message = f"{name} is dead, and has yet to be replaced in {describe_groups(held)}"
            yield Reason(Cause.REPAIRING, message, WAIT, tuple(held))
        else:
            replaced.append(name)
    if len(replaced) == 1:
        message = f"{replaced[0]} is dead, and the cluster no longer waits for it"
        yield Reason(Cause.DEAD_MEMBER, message, _step(replaced[0], has_keys, quorum))
    elif replaced:
        message = f"{', '.join(replaced)} are dead, and the cluster no longer waits for them"
        yield Reason(Cause.DEAD_MEMBER, message, f"for each, {_step('NODE', has_keys, quorum)}")


def _step(name: str, has_keys: bool, quorum: bool) -> str:
    """Only a majority can refill or remove a member."""
    step = (
        "start it, with an empty data directory if its disk is lost. Only if it is gone for good,"
        f" first add a node in its place, and then run: coterie member remove {name}"
        if quorum
        else "start it on its data"
    )
    # A node that missed two steps of a rotation looks the same.
    return f"if it runs, give it its latest node.key. Otherwise {step}" if has_keys else step


def outsiders(survey: Survey) -> Iterator[Reason]:
    reports, members = survey.reports, survey.members
    outside = [name for name in reports if members and name not in members]
    # Only a node that was a member has applied entries.
    if removed := ", ".join(name for name in outside if reports[name].control.applied):
        step = "stop them, and disable their services"
        yield Reason(Cause.NOT_MEMBER, f"removed, but still running: {removed}", step)
    if others := ", ".join(name for name in outside if not reports[name].control.applied):
        message = f"{others} answer but are not members, and store nothing"
        yield Reason(Cause.NOT_MEMBER, message, "run: coterie member add NODE HOST:PORT")


def removal_obstacle(states: Mapping[str, str], excused: Collection[str]) -> str:
    """Names the silent members that stay, if any. A partition may have to move to one, or it may
    know no member but the one that leaves. `states` has each node's state. The `excused` nodes
    respond or are dead."""
    down = ", ".join(n for n, state in states.items() if state == "member" and n not in excused)
    return f"the removal may wait until you start or remove {down}" if down else ""


def removals(survey: Survey) -> list[Reason]:
    """A removal in progress is a problem if it is held up, or has a key to revoke."""
    states = survey.newest.placement.nodes
    has_keys = survey.newest.process.keys is not None
    obstacle = removal_obstacle(states, [*survey.reports, *survey.dead])
    return [
        Reason(
            Cause.KEYS if has_keys else Cause.UNREACHABLE,
            f"{name} is leaving" + (", and its key is not revoked yet" if has_keys else ""),
            obstacle or f"coterie member remove {name} --wait",
        )
        for name, state in states.items()
        if state == "leaving" and (obstacle or has_keys)
    ]
