"""The reasons why a node or a cluster is not healthy, shared by `/health` and `coterie status`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum

import msgspec

from ...clients.config.parsing import describe_bytes
from ...protocols.limits.catalog import MEMORY, QUEUE_DISK, QUEUE_MEMORY, Use, reserve_of
from ...protocols.plugin_hosting.outdated import OUTDATED_STEP


class Cause(StrEnum):
    """Stable reason codes. docs/status-codes.md is generated from their docstrings."""

    JOINING = "joining"
    """The node has not finished joining a cluster."""
    NO_LEADER = "no_leader"
    """The node knows no leader of some Raft groups."""
    NOT_VOTER = "not_voter"
    """The node is still copying some Raft groups, and does not vote in them yet."""
    BEHIND = "behind"
    """The node has not caught up with the leaders of some Raft groups."""
    UNDER_REPLICATED = "under_replicated"
    """The node started empty, and some Raft groups still lack a voter."""
    BODIES_MISSING = "bodies_missing"
    """The node has yet to copy or repair message bodies."""
    DISK_FULL = "disk_full"
    """The node's disk is full, so it stores nothing new."""
    DISK_HANGS = "disk_hangs"
    """A write to the node's disk has not finished for seconds."""
    FOREIGN_CLUSTER = "foreign_cluster"
    """Some nodes belong to another cluster."""
    VERSION_MISMATCH = "version_mismatch"
    """Some nodes have incompatible versions."""
    PLUGIN_FAULT = "plugin_fault"
    """A plugin fails on this node but not on all, or the node has outdated code for it."""
    PLUGIN_MISSING = "plugin_missing"
    """The cluster uses a plugin that is not installed on the node."""
    LEAVING = "leaving"
    """The node is being removed. Only `/health` reports this, so that load balancers avoid it."""
    UNAVAILABLE = "unavailable"
    """Some Raft groups have no working majority."""
    MAJORITY_LOST = "majority_lost"
    """Too many voters of some Raft groups have lost their data."""
    VOTE_WITHHELD = "vote_withheld"
    """A restarted node holds back its vote, because its log may lack acknowledged writes."""
    UNREACHABLE = "unreachable"
    """A member does not respond."""
    REPAIRING = "repairing"
    """A dead member's copies are moving to other nodes, or that member has just returned."""
    DEAD_MEMBER = "dead_member"
    """A member is dead, and its copies have moved to other nodes."""
    NOT_MEMBER = "not_member"
    """A node responds, but was removed or was never added."""
    SPREADING = "spreading"
    """The voters are still being spread over the zones."""
    MOVE_WAITS = "move_waits"
    """A partition waits for memory or disk space on the node to which it moves."""
    PLUGIN_RESYNC = "plugin_resync"
    """The node is loading a plugin's state, or copying it from a peer."""
    STORE = "store"
    """The Redis store fails or is unsafe, or the nodes use different ones."""
    PLUGIN_STOPPED = "plugin_stopped"
    """A plugin's code has failed, and nodes have stopped the plugin."""
    PLUGIN_DIFFERS = "plugin_differs"
    """A node has other code for a plugin than its peers."""
    PLUGIN_UNSAVED = "plugin_unsaved"
    """Snapshots of a plugin fail. The plugin stops once its journal is full."""
    QUEUE_LIMIT = "queue_limit"
    """Queues are near their limit of memory or disk space."""
    LIMIT = "limit"
    """Another shared limit is nearly reached."""
    RESULTS_EVICTED = "results_evicted"
    """In the last 10 minutes, a task framework's results were evicted before their time."""
    IDEMPOTENCY = "idempotency"
    """For lack of room, the cluster forgets `dedup_id`s or `Idempotency-Key`s early."""
    OVERRIDDEN = "overridden"
    """A node ignores a setting, because its data directory says otherwise."""
    KEYS = "keys"
    """A node's key file is wrong or outdated, or a key is not revoked yet."""
    SETTINGS = "settings"
    """A node has too little memory, or settings that would fail after the loss of its disk."""
    ZONES = "zones"
    """The nodes' zones do not protect the cluster from the loss of a zone."""
    NO_ROOM_TO_REPAIR = "no_room_to_repair"
    """If a certain node were lost, the others would have no room for its copies."""
    SLOW_DISK = "slow_disk"
    """A node's writes to its log are slow."""
    SLOW_LINK = "slow_link"
    """A node or a link is much slower than the rest."""


OUTAGES = frozenset({Cause.UNAVAILABLE, Cause.MAJORITY_LOST})
"""Some data is unavailable."""

CLUSTER_ERRORS = OUTAGES | {Cause.FOREIGN_CLUSTER, Cause.VERSION_MISMATCH}
"""Data is unavailable or members disagree: `coterie status` exits 1. The others are warnings."""

ADVISORY = frozenset(
    {
        Cause.DEAD_MEMBER,
        Cause.NOT_MEMBER,
        Cause.STORE,
        Cause.PLUGIN_STOPPED,
        Cause.PLUGIN_DIFFERS,
        Cause.PLUGIN_UNSAVED,
        Cause.QUEUE_LIMIT,
        Cause.LIMIT,
        Cause.RESULTS_EVICTED,
        Cause.OVERRIDDEN,
        Cause.KEYS,
        Cause.SETTINGS,
        Cause.IDEMPOTENCY,
        Cause.ZONES,
        Cause.MOVE_WAITS,
        Cause.NO_ROOM_TO_REPAIR,
        Cause.SLOW_DISK,
        Cause.SLOW_LINK,
    }
)
"""The members can be fully replicated in spite of these."""

WAIT = "run 'coterie member wait' before you stop another node"


class Reason(msgspec.Struct, frozen=True):
    """One problem, what to do about it, and the Raft groups it affects, if any."""

    code: str  # a `Cause`, or a code from a newer node
    message: str
    next_step: str
    groups: tuple[int, ...] = ()

    def __str__(self) -> str:
        return f"{self.message}; {self.next_step}"


_GROUP_TEXTS = {
    Cause.NO_LEADER: ("{node} knows no leader of {groups}", "check its peers and its network"),
    Cause.NOT_VOTER: ("{node} is being filled and does not vote in {groups} yet", WAIT),
    Cause.BEHIND: ("{node} has not caught up in {groups}", WAIT),
    Cause.UNDER_REPLICATED: ("{node} started empty, and a voter is missing in {groups}", WAIT),
    Cause.UNAVAILABLE: (
        "data is unavailable: no working majority in {groups}",
        "start the stopped nodes on their data and check disks and network; "
        "they may be serving out of reach. If their data is lost for good, see 'Lost majority' in"
        " docs/runbook.md",
    ),
    Cause.MAJORITY_LOST: (
        "data is unavailable: too many voters of {groups} have lost their data",
        "delete nothing, stop all nodes and run 'coterie recover' on the surviving directories",
    ),
}


def group_reasons(causes: Iterable[tuple[int, Cause | None]], node: str = "") -> list[Reason]:
    """Merge (group, cause) pairs into one reason per cause."""
    affected: dict[Cause, list[int]] = {}
    for group, cause in causes:
        if cause is not None:
            affected.setdefault(cause, []).append(group)
    reasons = []
    for cause, groups in affected.items():
        message, next_step = _GROUP_TEXTS[cause]
        message = message.format(node=node, groups=describe_groups(groups))
        reasons.append(Reason(cause, message, next_step, tuple(groups)))
    return reasons


def describe_groups(groups: list[int]) -> str:
    if len(groups) > 2 and groups == list(range(groups[0], groups[-1] + 1)):
        return f"groups {groups[0]} to {groups[-1]}"
    return f"group{'s' * (len(groups) > 1)} {', '.join(map(str, groups))}"


def leaving(node: str) -> Reason:
    return Reason(Cause.LEAVING, f"{node} is being removed", "send requests to the other nodes")


def disk_full(node: str) -> Reason:
    step = "free some space there, or purge a backlog on its disk while a majority has room"
    return Reason(Cause.DISK_FULL, f"the disk of {node} is full", step)


_CHECK_DISK = "check its volume, its I/O limits and the kernel's log; replace a disk that stays so"


def disk_hangs(node: str, waited_s: float) -> Reason:
    message = f"the disk of {node} hangs: a write has waited {waited_s:.0f} s for its sync"
    return Reason(Cause.DISK_HANGS, message, _CHECK_DISK)


def disk_holds_entries_back(node: str) -> Reason:
    message = f"{node} takes no entries until its disk has written earlier message bodies"
    return Reason(Cause.DISK_HANGS, message, _CHECK_DISK)


def slow_disk(node: str, write_ms: float) -> Reason:
    message = f"the disk of {node} is slow: a write with its sync takes {write_ms:.0f} ms"
    return Reason(Cause.SLOW_DISK, message, _CHECK_DISK)


def full_majority(groups: list[int]) -> Reason:
    return Reason(
        Cause.UNAVAILABLE,
        f"data is unavailable: the majority needs a full node in {describe_groups(groups)}",
        "free some space on the full nodes, or start any node that is down",
        tuple(groups),
    )


def unresponsive_peers(node: str, groups: list[int]) -> Reason:
    return Reason(
        Cause.BEHIND,
        f"{node} gets heartbeats but no entries in {describe_groups(groups)}, so its responses do"
        " not seem to reach the leader, or the link from the leader is full",
        f"check that {node} can connect to its peers: firewall, routes and host names. If it can,"
        " write less or give the link more bandwidth",
        tuple(groups),
    )


def awaits_longer_log(node: str, holders: list[str], groups: list[int]) -> Reason:
    names = ", ".join(holders)
    return Reason(
        Cause.VOTE_WITHHELD,
        f"{node} restarted, and keeps its vote in {describe_groups(groups)} for the longer log"
        f" of {names}",
        f"check the disk and network of {names}; if that cannot be repaired, stop {names}, and the"
        " others elect a leader after a while",
        tuple(groups),
    )


def awaits_lost_writes(node: str, groups: list[int]) -> Reason:
    return Reason(
        Cause.VOTE_WITHHELD,
        f"{node} runs on an older copy of its data, and waits for the other voters of"
        f" {describe_groups(groups)}",
        f"start them on their data; if it is lost for good, restart {node}, which gives up the"
        " writes that only they had",
        tuple(groups),
    )


def foreign_cluster(node: str, ours: int, peer: str, theirs: int) -> Reason:
    return Reason(
        Cause.FOREIGN_CLUSTER,
        f"{node} is in cluster {ours:016x}, but {peer} is in cluster {theirs:016x}",
        "delete nothing, find out which cluster holds your data and stop the other one",
    )


def version_mismatch(who: str, difference: str) -> Reason:
    return Reason(Cause.VERSION_MISMATCH, f"{who} {difference}", "upgrade the older side")


def plugin_fault(node: str, plugin: str, cause: str, step: str, peers: Sequence[str]) -> Reason:
    elsewhere = f", but works on {', '.join(peers)}" if peers else ""
    message = f"the plugin {plugin} fails on {node} ({cause}){elsewhere}"
    return Reason(Cause.PLUGIN_FAULT, message, f"restart no other node; {step}")


def plugin_outdated(node: str, plugin: str) -> Reason:
    message = f"{node} has outdated code for the plugin {plugin}, because it has missed a rollout"
    return Reason(Cause.PLUGIN_FAULT, message, f"{OUTDATED_STEP}, and restart {node}")


def plugin_loading(node: str, plugin: str) -> Reason:
    message = f"{node} is loading the plugin {plugin}, or asks its peers for it"
    return Reason(Cause.PLUGIN_RESYNC, message, WAIT)


def plugin_missing(node: str, plugin: str) -> Reason:
    return Reason(
        Cause.PLUGIN_MISSING,
        f"{node} lacks the plugin {plugin}",
        f"install it and restart {node}, or drop its data with 'coterie plugin remove {plugin}'",
    )


def plugin_stopped(nodes: list[str], plugin: str, cause: str, step: str) -> Reason:
    return Reason(
        Cause.PLUGIN_STOPPED,
        f"the plugin {plugin} has stopped on {', '.join(nodes)} ({cause}). Its data is kept",
        f"{step}. Restart each node in turn, or drop the data: 'coterie plugin remove {plugin}'",
    )


def plugin_unsaved(nodes: list[str], plugin: str, cause: str) -> Reason:
    return Reason(
        Cause.PLUGIN_UNSAVED,
        f"snapshots of the plugin {plugin} fail on {', '.join(nodes)} ({cause}). It stops once its"
        " journal is full",
        "install a fixed version, and restart each node in turn",
    )


def plugin_differs(node: str, plugin: str) -> Reason:
    message = f"{node} has other code for the plugin {plugin} than its peers, so it avoids leading"
    return Reason(Cause.PLUGIN_DIFFERS, message, "restart every node with the same packages")


def plugin_not_edited(node: str, plugin: str, edited: Sequence[str]) -> Reason:
    peers = ", ".join(edited)
    message = f"{node} has not reported the edited code for the plugin {plugin}, unlike {peers}"
    return Reason(Cause.PLUGIN_DIFFERS, message, "restart every node with the same packages")


def plugin_resync(node: str, plugin: str) -> Reason:
    return Reason(
        Cause.PLUGIN_RESYNC,
        f"{node} needs a peer's state of the plugin {plugin}: its own differs, or it cannot replay"
        " what other code has served",
        "wait before you restart another node. If it lasts, restart this one with the other code",
    )


def store_problem(nodes: list[str], text: str) -> Reason:
    step = "check Redis and --store; locks and queues are not affected"
    return Reason(Cause.STORE, f"{', '.join(nodes)}: {text}", step)


def stores_differ(parties: list[tuple[list[str], str]]) -> Reason:
    """Each party is some nodes, and the URL of their store."""
    listed = "; ".join(f"{', '.join(nodes)}: {url}" for nodes, url in parties)
    message = f"the nodes use different Redis stores ({listed}), so caches can serve old values"
    step = "restart them with a --store that leads all to the same server and database"
    return Reason(Cause.STORE, message, step)


def zone_data_differs(parties: list[tuple[list[str], str]]) -> Reason:
    """Each party is some nodes, and the version of their time zone data."""
    listed = "; ".join(f"{', '.join(nodes)}: {version}" for nodes, version in parties)
    message = f"the nodes have different time zone data ({listed}), so a schedule's hour can vary"
    return Reason(Cause.SETTINGS, message, "run 'pip install -U tzdata' on each node")


def near_limit(nodes: list[str], use: Use) -> Reason:
    is_for_queues = use.limit in (QUEUE_MEMORY.name, QUEUE_DISK.name)
    limit = f"limit of {use.most}"
    if use.resource:
        limit = f"{use.resource} limit of {describe_bytes(use.most)}"
    parts = [f"{use.subject} on {', '.join(nodes)} are at or near their {limit}"]
    threshold = describe_bytes(use.most - reserve_of(use.most))
    if use.limit == QUEUE_DISK.name:
        parts.append(f"long ones refuse puts from {threshold}")
    if use.limit == MEMORY.name and use.used > use.most:
        parts.append("the cluster refuses new state, and keeps only a reserve for small users")
    if use.limit == MEMORY.name and use.detail:
        parts.append(f"the node has {use.detail}")
    if use.share:
        parts.append(use.describe_largest(describe_bytes))
    return Reason(Cause.QUEUE_LIMIT if is_for_queues else Cause.LIMIT, "; ".join(parts), use.step)


def withheld_messages(count: int, queue: str | None) -> Reason:
    """`queue` holds back the most, of those that the user may read."""
    most = f"; queue {queue!r} holds back the most" if queue else ""
    return Reason(
        Cause.QUEUE_LIMIT,
        f"for lack of memory, queues hold back {count} ready messages{most}",
        "give the nodes more memory and raise --queue-memory-bytes if it is set, or see"
        " 'coterie queue why' for the leases, retries or dead letters that must end first",
    )


def results_evicted(cache: str, lifetime_s: float, *, is_exact: bool) -> Reason:
    unit_s, unit = (
        (1, "s") if lifetime_s < 120 else (60, "min") if lifetime_s < 7_200 else (3_600, "h")
    )
    return Reason(
        Cause.RESULTS_EVICTED,
        f"cache {cache!r} evicts results before their time; they now last"
        f" {'about' if is_exact else 'at least'} {lifetime_s / unit_s:.0f} {unit}",
        "if that is too short, store no results that nobody reads, free memory on full nodes,"
        " or create the cache again with a larger max_bytes",
    )


def short_key_window(groups: list[int], window_s: float) -> Reason:
    return Reason(
        Cause.IDEMPOTENCY,
        f"for lack of room, dedup_ids or Idempotency-Keys last only {window_s:.0f} s in"
        f" {describe_groups(groups)}, so a later repeat takes effect again",
        "use fewer of them, such as one key for a batch, or spread them over more queues",
        tuple(groups),
    )


def bodies_missing(node: str, missing: Mapping[int, int]) -> Reason:
    """`missing` has the bytes by group."""
    groups = sorted(missing)
    return Reason(
        Cause.BODIES_MISSING,
        f"{node} has yet to copy or repair {describe_bytes(sum(missing.values()))} of message"
        f" bodies in {describe_groups(groups)}",
        "keep all nodes running and run 'coterie member wait'; if the amount does not fall,"
        " start the stopped nodes, put the lost files back into bodies/, or see"
        " 'coterie queue lost'",
        tuple(groups),
    )


def no_room_for_bodies(node: str, missing: Mapping[int, int], lacking: int) -> Reason:
    """`missing` has the bytes by group. The next copy starts with `lacking` more bytes of room."""
    groups = sorted(missing)
    return Reason(
        Cause.BODIES_MISSING,
        f"{node} waits for room to copy {describe_bytes(sum(missing.values()))} of message bodies"
        f" in {describe_groups(groups)}, and lacks at least {describe_bytes(lacking)}",
        f"consume or purge a queue, add a node, or give {node} more disk space and a"
        " --queue-disk-bytes to match; the copy then starts by itself",
        tuple(groups),
    )
