"""Finds a cluster's problems and fault tolerance in the status reports of its nodes. Pure.

Nodes of the first release report neither their health nor their incarnation, so each replica is
also checked against the Raft state in the other reports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from ...protocols.placement.zones import choose_voters
from ...protocols.plugin import CONTROL, GroupId
from ...protocols.raft.joining.bootstrap import UPDATE_PEERS
from ...protocols.records import VOTERS_MAX
from ...protocols.replica.idempotency import KEPT_US
from ..monitoring.reasons import (
    ADVISORY,
    CLUSTER_ERRORS,
    WAIT,
    Cause,
    Reason,
    awaits_longer_log,
    awaits_lost_writes,
    bodies_missing,
    disk_full,
    foreign_cluster,
    full_majority,
    group_reasons,
    no_room_for_bodies,
    plugin_differs,
    plugin_resync,
    plugin_stopped,
    plugin_unsaved,
    short_key_window,
    slow_disk,
    store_problem,
)
from . import limits, loaded_keys, round_trips
from .zones import Zone, layout_problems, list_zones, staying_zones, unused_labels

Report = dict[str, Any]

Node = tuple[str, str, Report | None]
"""Name, endpoint and status report (None if the node does not respond)."""

SLOW_WRITE_MS = 250

SLOW_STEP = "look for overload, a CPU limit, swapping or a paused process; restart a hung node"


class Diagnosis(NamedTuple):
    """`tolerates` is how many more nodes, whichever they are, can fail with all data available."""

    problems: Sequence[Reason] = ()
    tolerates: int = 0
    replicas_ready: int = 0
    replicas: int = 0
    zones: Sequence[Zone] = ()
    avoid_leading: Sequence[str] = ()

    @property
    def errors(self) -> list[Reason]:
        return [problem for problem in self.problems if problem.code in CLUSTER_ERRORS]

    @property
    def pending(self) -> list[Reason]:
        """What keeps the members from being fully replicated."""
        return [problem for problem in self.problems if problem.code not in ADVISORY]


def diagnose(
    nodes: Sequence[Node],
    quorum: bool,
    earlier: Sequence[Node] = (),
    slow: Collection[str] = (),
    cluster_keys: Sequence[str] = (),
) -> Diagnosis:
    """`quorum`: whether group 0 served a read. A replica must have applied what was committed in
    the `earlier` sample, if there is one; under load it always trails the current one. `slow` are
    the endpoints that accept connections and do not respond. `cluster_keys` are the caller's."""
    slow_nodes = [name for name, endpoint, report in nodes if not report and endpoint in slow]
    responses = [report for _, _, report in nodes if report]
    if slow_nodes and not responses:
        message = "no node answers in time, but some accept connections"
        return Diagnosis([Reason(Cause.UNAVAILABLE, message, SLOW_STEP)])
    if not responses:
        step = "start the nodes, or name others with --endpoints or COTERIE_ENDPOINTS"
        return Diagnosis([Reason(Cause.UNAVAILABLE, "no node answers", step)])
    sizes = Counter(report["cluster"] for report in responses if report["cluster"])
    first = max(responses, key=lambda report: sizes[report["cluster"]])
    cluster = first["cluster"]
    reports = {r["node"]: r for r in responses if r["cluster"] in (0, cluster)}
    before = [r for _, _, r in earlier or nodes if r and r["cluster"] == cluster]
    partitions = max(report["placement"]["partitions"] for report in reports.values())
    newest = newest_report(reports.values())
    zones = staying_zones(newest)
    groups = [_Group(number, reports, before, zones) for number in range(partitions + 1)]
    members = groups[CONTROL].members

    problems = [
        foreign_cluster(first["node"], cluster, report["node"], report["cluster"])
        for report in responses
        if report["cluster"] not in (0, cluster)
    ]
    outages = {group.number: group.outage(quorum, bool(earlier)) for group in groups}
    blocked = [g.number for g in groups if outages[g.number] is Cause.UNAVAILABLE and g.is_full()]
    has_foreign = bool(problems) or any(r["raft"].get("foreign") for r in reports.values())
    problems += [
        _without_rash_recovery(outage, groups[CONTROL], has_foreign)
        for outage in group_reasons(pair for pair in outages.items() if pair[0] not in blocked)
    ]
    if blocked:
        problems.append(full_majority(blocked))
    if quorum and not partitions:
        problems.append(Reason(Cause.UNAVAILABLE, "the partitions are not created yet", "retry"))
    leaderless = [group.number for group in groups if not group.led]
    problems += _withheld_votes(reports, leaderless)
    explained = {problem.code for problem in problems}
    down = {group for problem in problems for group in problem.groups}
    wrong_keys = loaded_keys.wrong_keys(reports, newest["node"])
    problems += wrong_keys.values()
    for name in members:
        if name in slow_nodes:
            message = f"{name} does not answer in time, but accepts connections"
            problems.append(Reason(Cause.UNREACHABLE, message, SLOW_STEP))
        elif all(report["node"] != name for report in responses):
            step = f"start it, or if it is gone for good: coterie member remove {name}"
            if cluster_keys:  # A node that missed two steps of a rotation looks the same.
                step = f"if it runs, give it its latest node.key. Otherwise {step}"
            problems.append(Reason(Cause.UNREACHABLE, f"{name} does not answer", step))
    problems += _removals(newest, reports)
    for name, report in reports.items():
        if name in members or not members:
            problems += [
                replace(reason, next_step=wrong_keys.get(name, reason).next_step)
                for reason in _node_problems(report, groups)
                if reason.code not in explained
                and not (reason.groups and down.issuperset(reason.groups))
            ]
    outside = [name for name in reports if members and name not in members]
    # Only a node that was a member has applied entries.
    if removed := ", ".join(name for name in outside if _applied(reports[name])):
        step = "stop them, and disable their services"
        problems.append(Reason(Cause.NOT_MEMBER, f"removed, but still running: {removed}", step))
    if others := ", ".join(name for name in outside if not _applied(reports[name])):
        message = f"{others} answer but are not members, and store nothing"
        problems.append(Reason(Cause.NOT_MEMBER, message, "run: coterie member add NODE HOST:PORT"))
    for report in reports.values():
        problems += msgspec.convert(report["process"].get("overrides", []), list[Reason])
        if report["node"] in members:
            problems += msgspec.convert(report["process"].get("risks", []), list[Reason])
    problems += loaded_keys.problems(
        {n: r for n, r in reports.items() if n in members}, cluster_keys
    )
    problems += _plugin_problems(reports) + _short_key_windows(reports)
    problems += unused_labels(reports) + layout_problems(zones) + _spreading(groups, zones)
    problems += _slow_disks(reports)
    avoid_leading = newest["placement"].get("avoid_leading", ())
    problems += round_trips.warnings(reports, avoid_leading, zones)
    return Diagnosis(
        problems + _missing_bodies(reports) + limits.warnings(reports) + _store_problems(reports),
        0 if down or not partitions else max(0, min(g.spare(g.ready) for g in groups)),
        sum(len(group.ready) for group in groups),
        sum(len(group.expected) for group in groups),
        list_zones(newest, lambda lost: all(g.spare(g.ready, lost) >= 0 for g in groups)),
        avoid_leading,
    )


def newest_report(reports: Iterable[Report]) -> Report:
    """The report with the latest state of group 0."""
    return max(reports, key=_applied)


def _spreading(groups: Sequence[_Group], zones: Mapping[str, str]) -> list[Reason]:
    """Whether the voters have yet to follow the zones. Other reasons cover a missing voter."""
    control = groups[CONTROL]
    is_due = bool(zones) and any(name not in control.expected for name in control.voters)
    if zones and not layout_problems(zones):
        is_due = is_due or any(group.has_majority_in_one(zones) for group in groups)
    message = "the voters are still being spread over the zones"
    return [Reason(Cause.SPREADING, message, WAIT)] if is_due else []


def _slow_disks(reports: Mapping[str, Report]) -> list[Reason]:
    times = {n: report["process"].get("log_write_ms_recent", 0) for n, report in reports.items()}
    return [slow_disk(node, time_ms) for node, time_ms in times.items() if time_ms > SLOW_WRITE_MS]


def _without_rash_recovery(outage: Reason, control: _Group, has_foreign: bool) -> Reason:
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


def _applied(report: Report) -> int:
    return int(report["raft"]["groups"].get(str(CONTROL), {}).get("applied", 0))


def removal_obstacle(states: Mapping[str, str], responding: Collection[str]) -> str:
    """Names the silent members that stay, if any. A partition may have to move to one, or it may
    know no member but the one that leaves. `states` has each node's state."""
    down = ", ".join(n for n, state in states.items() if state == "member" and n not in responding)
    return f"the removal may wait until you start or remove {down}" if down else ""


def _removals(newest: Report, responding: Collection[str]) -> list[Reason]:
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


def _withheld_votes(reports: Mapping[str, Report], leaderless: Sequence[GroupId]) -> list[Reason]:
    """The restarted nodes that keep a group from electing a leader (`vote_guard.py`)."""
    reasons = []
    for name, report in reports.items():
        states = {n: report["raft"]["groups"].get(str(n), {}) for n in leaderless}
        if groups := [number for number, state in states.items() if state.get("rolled_back")]:
            reasons.append(awaits_lost_writes(name, groups))
        longer = {n: held for n, state in states.items() if (held := state.get("longer_logs"))}
        if longer:
            holders = sorted({holder for held in longer.values() for holder in held})
            reasons.append(awaits_longer_log(name, holders, list(longer)))
    return reasons


def room_shortage(report: Report) -> Reason | None:
    """Why a node cannot copy some of the bodies that it lacks."""
    groups = report["raft"]["groups"].items()
    waiting = {int(n): state for n, state in groups if state.get("lacking_room")}
    if not waiting:
        return None
    missing = {group: state["missing_bodies"] for group, state in waiting.items()}
    lacking = min(state["lacking_room"] for state in waiting.values())
    return no_room_for_bodies(report["node"], missing, lacking)


def _missing_bodies(reports: Mapping[str, Report]) -> list[Reason]:
    reasons = []
    for name, report in reports.items():
        groups = report["raft"]["groups"].items()
        missing = {int(n): size for n, state in groups if (size := state.get("missing_bodies"))}
        if shortage := room_shortage(report):
            reasons.append(shortage)
            missing = {n: size for n, size in missing.items() if n not in shortage.groups}
        if missing:
            reasons.append(bodies_missing(name, missing))
    return reasons


def _short_key_windows(reports: Mapping[str, Report]) -> list[Reason]:
    windows = {
        int(number): state["key_window_s"]
        for report in reports.values()
        for number, state in report["raft"]["groups"].items()
        if "key_window_s" in state and state["key_window_s"] < KEPT_US / 1e6
    }
    return [short_key_window(sorted(windows), min(windows.values()))] if windows else []


def _plugin_problems(reports: Mapping[str, Report]) -> list[Reason]:
    stopped: dict[tuple[str, ...], list[str]] = {}
    unsaved: dict[tuple[str, ...], list[str]] = {}
    edited = []
    for name, report in reports.items():
        raft = report["raft"]
        for key, found in (("stopped_plugins", stopped), ("unsaved_plugins", unsaved)):
            for plugin, summary, *step in raft.get(key, ()):
                cause = raft.get("plugin_errors", {}).get(plugin)  # Only an admin gets it.
                words = f"{summary}: {cause}" if cause else summary
                found.setdefault((plugin, words, *step), []).append(name)
        edited += [plugin_differs(name, one) for one in raft.get("edited_plugins", ())]
        edited += [plugin_resync(name, one) for one in raft.get("resyncing_plugins", ())]
    problems = [plugin_stopped(nodes, *fault) for fault, nodes in stopped.items()]
    return problems + [plugin_unsaved(nodes, *fault) for fault, nodes in unsaved.items()] + edited


def _store_problems(reports: Mapping[str, Report]) -> list[Reason]:
    nodes: dict[str, list[str]] = {}
    for name, report in reports.items():
        store = report["process"].get("store") or {}
        if text := store.get("failure") or store.get("warning"):
            nodes.setdefault(text, []).append(name)
    return [store_problem(names, text) for text, names in nodes.items()]


def _own_reasons(report: Report) -> list[Reason]:
    process = report["process"]
    if "health" in process:
        return msgspec.convert(process["health"], list[Reason])
    return [disk_full(report["node"])] if process["disk_full"] else []


def _node_problems(report: Report, groups: Sequence[_Group]) -> list[Reason]:
    name = report["node"]
    # `_missing_bodies` reports these, together with repairs.
    own = [reason for reason in _own_reasons(report) if reason.code != Cause.BODIES_MISSING]
    if report["process"]["disk_full"]:
        return own  # it follows no leader, for that reason alone
    if name in groups[CONTROL].members and (silent := report["raft"].get("waiting_for")):
        # It may not know that it is a member, and then advises `member add`.
        peers = ", ".join(silent)
        message = f"{name} is a member with an empty disk, and gets no response from {peers}"
        step = f"if they were replaced, {UPDATE_PEERS}; otherwise check that it can reach them"
        empty = Reason(Cause.JOINING, message, step)
        own = [empty if reason.code == Cause.JOINING else reason for reason in own]
    covered = {group for reason in own for group in reason.groups}
    rest = [group for group in groups if group.number not in covered and name in group.expected]
    return own + group_reasons(((group.number, group.defect(name)) for group in rest), name)


def _replicas(reports: Iterable[Report], group: GroupId) -> dict[str, Report]:
    return {r["node"]: state for r in reports if (state := r["raft"]["groups"].get(str(group)))}


def _most_advanced(replicas: Iterable[Report]) -> Report:
    return max(replicas, key=lambda state: (state["commit"], state["last_index"]), default={})


def _members(replicas: Iterable[Report]) -> dict[str, Report]:
    return {member["node"]: member for member in _most_advanced(replicas).get("members", ())}


class _Group:
    """One Raft group, as the responding nodes see it."""

    def __init__(
        self,
        number: GroupId,
        reports: Mapping[str, Report],
        earlier: Sequence[Report],
        zones: Mapping[str, str],
    ) -> None:
        self.number = number
        self._reports = reports
        self._replicas = _replicas(reports.values(), number)
        self._goal = max((s["commit"] for s in _replicas(earlier, number).values()), default=0)
        self._control = _members(_replicas(reports.values(), CONTROL).values())
        self.members = _members(self._replicas.values())
        self.voters = [name for name, member in self.members.items() if member["voter"]]
        self._voter_sets = _most_advanced(self._replicas.values()).get("joint") or [self.voters]
        full = number == CONTROL and len(self.voters) >= VOTERS_MAX
        self.expected = self.voters if full else list(self.members)
        """The nodes that vote or are about to."""
        if number == CONTROL and zones:
            self.expected = list(choose_voters(self._voter_sets[-1], zones, list(reports)))
        # A follower's word counts: the leader may only be unreachable from here.
        self.led = any(state["leader"] for state in self._replicas.values())

    def spare(self, nodes: Collection[str], lost: Collection[str] = ()) -> int:
        """How many more than a quorum `nodes` are, without the `lost` ones. Negative if too few."""
        return min(
            sum(name in nodes and name not in lost for name in voters) - (len(voters) // 2 + 1)
            for voters in self._voter_sets
        )

    def has_majority_in_one(self, zones: Mapping[str, str]) -> bool:
        counts = Counter(zones.get(name, name) for name in self.voters)
        return 2 * max(counts.values(), default=0) > len(self.voters) > 1

    def outage(self, quorum: bool, sampled_before: bool) -> Cause | None:
        """Why the group cannot serve, if it cannot."""
        intact = [name for name in self.voters if not self._wiped(name)]
        if self.voters and self.spare(intact) < 0:
            # Before release 0.2, the last of two voters could lead on with the learner's vote.
            leads = any(self._replicas.get(name, {}).get("role") == "leader" for name in intact)
            heals = quorum and leads and len(self.voters) == 2 < len(self.members)
            return Cause.LAST_REPLICA if heals else Cause.MAJORITY_LOST
        writable = self.spare([name for name in intact if not self._disk_full(name)]) >= 0
        serves = quorum if self.number == CONTROL else self.led
        stalled = sampled_before and self._stalled()
        return None if writable and serves and not stalled else Cause.UNAVAILABLE

    def is_full(self) -> bool:
        """Whether a majority responds, but too few of them have room."""
        responding = [name for name in self.voters if name in self._replicas]
        with_room = [name for name in responding if not self._disk_full(name)]
        return self.spare(with_room) < 0 <= self.spare(responding)

    def _stalled(self) -> bool:
        """Whether the leader has long had entries to commit, and still commits none."""
        return any(
            state["role"] == "leader"
            and state["commit"] <= self._goal < state["last_index"]
            and any(
                reason.code == Cause.BEHIND and self.number in reason.groups
                for reason in _own_reasons(self._reports[name])
            )
            for name, state in self._replicas.items()
        )

    def defect(self, name: str) -> Cause | None:
        """Why a responding member is not a caught-up voter, if it is not."""
        state = self._replicas.get(name)
        if state is None or name not in self.voters or self._wiped(name):
            return Cause.NOT_VOTER
        if not state["leader"]:
            return Cause.NO_LEADER
        if state["applied"] < self._goal or self.members[name] not in state["members"]:
            return Cause.BEHIND
        return None

    @cached_property
    def ready(self) -> list[str]:
        """The voters that respond, are caught up, have all bodies and can write."""
        return [
            name
            for name in self.voters
            if self.defect(name) is None
            and not self._disk_full(name)
            and not self._replicas[name].get("missing_bodies")
            and not any(
                self.number in reason.groups or reason.code == Cause.DISK_HANGS
                for reason in _own_reasons(self._reports[name])
            )
        ]

    def _disk_full(self, name: str) -> bool:
        return name in self._reports and bool(self._reports[name]["process"]["disk_full"])

    def _wiped(self, name: str) -> bool:
        """Whether the node no longer has the data directory with which it joined this group."""
        recorded, report = self.members[name]["incarnation"], self._reports.get(name)
        if not recorded:
            return False
        if report is not None:
            if "incarnation" in report["process"]:
                return bool(int(report["process"]["incarnation"], 16) != recorded)
            if not report["raft"]["groups"]["0"]["last_index"]:
                return True
        return name in self._control and self._control[name]["incarnation"] not in (0, recorded)
