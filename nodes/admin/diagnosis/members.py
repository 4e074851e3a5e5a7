"""Members that are silent, dead or leaving, and nodes that are no members."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from ...monitoring.reasons import Cause, Reason
from .groups import Report
from .outages import SLOW_STEP
from .survey import Survey, applied


def silent(survey: Survey, has_keys: bool) -> Iterator[Reason]:
    responding = [*survey.reports, *(report["node"] for report in survey.foreign)]
    for name in survey.members:
        if name in survey.slow:
            message = f"{name} does not answer in time, but accepts connections"
            yield Reason(Cause.UNREACHABLE, message, SLOW_STEP)
        elif name not in responding:
            yield Reason(Cause.UNREACHABLE, f"{name} does not answer", _step(name, has_keys))


def _step(name: str, has_keys: bool) -> str:
    step = f"start it, or if it is gone for good: coterie member remove {name}"
    # A node that missed two steps of a rotation looks the same.
    return f"if it runs, give it its latest node.key. Otherwise {step}" if has_keys else step


def outsiders(survey: Survey) -> Iterator[Reason]:
    reports, members = survey.reports, survey.members
    outside = [name for name in reports if members and name not in members]
    # Only a node that was a member has applied entries.
    if removed := ", ".join(name for name in outside if applied(reports[name])):
        step = "stop them, and disable their services"
        yield Reason(Cause.NOT_MEMBER, f"removed, but still running: {removed}", step)
    if others := ", ".join(name for name in outside if not applied(reports[name])):
        message = f"{others} answer but are not members, and store nothing"
        yield Reason(Cause.NOT_MEMBER, message, "run: coterie member add NODE HOST:PORT")


def removal_obstacle(states: Mapping[str, str], responding: Collection[str]) -> str:
    """Names the silent members that stay, if any. A partition may have to move to one, or it may
    know no member but the one that leaves. `states` has each node's state."""
    down = ", ".join(n for n, state in states.items() if state == "member" and n not in responding)
    return f"the removal may wait until you start or remove {down}" if down else ""


def removals(newest: Report, responding: Collection[str]) -> list[Reason]:
    """A removal in progress is a problem if it is held up, or has a key to revoke."""
    states = newest["placement"]["nodes"]
    obstacle, has_keys = removal_obstacle(states, responding), newest["process"].get("keys")
    return [
        Reason(
            Cause.KEYS if has_keys else Cause.UNREACHABLE,
            f"{name} is leaving" + (", and its key is not revoked yet" if has_keys else ""),
            obstacle or f"coterie member remove {name} --wait",
        )
        for name, state in states.items()
        if state == "leaving" and (obstacle or has_keys)
    ]
