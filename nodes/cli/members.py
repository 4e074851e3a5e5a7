"""The `member` and `leader` commands.

Interrupting a wait does not cancel the change. Exit codes: 64 for an invalid request, 69 without a
quorum, 75 on timeout.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import click

from ...bus.connections.loop_socket import is_loopback
from ...clients.cli.common import Denied, Failed, NoQuorum, NotInTime, WrongUsage
from ...clients.cli.values import Seconds
from ...clients.config import key_files, parsing
from ...clients.errors import Busy, CorruptLog, CoterieError, PermissionDenied, Unavailable
from ...protocols.placement.messages import MemberRow, Ring
from ...protocols.plugin import CONTROL
from ..admin.administration import WAIT_S, Administration
from ..admin.attendance import Attendance
from ..admin.diagnosis import Diagnosis, room
from ..admin.diagnosis.members import removal_obstacle
from ..admin.diagnosis.zones import layout_problems, staying_zones
from ..admin.probe import rounds
from ..admin.refill import Refill
from ..admin.report import LoadedKeys, Report, decode_all, newest_report
from ..admin.status import Observer, Status, aligned, tolerance
from ..config.addresses import own_address, parse_address, parse_name
from ..config.configuration import NodeConfiguration
from ..config.sources import ConfigurationError, Sources
from ..monitoring.reasons import WAIT, Cause
from ..server.join import join_cluster, rebound, saved_peers
from .common import endpoints_option, json_option, listed
from .progress import count_bar

JOIN_S = 60.0
"""How long `member wait` gives a named node to start and join. Then the name counts as a slip."""

START_S = 10.0
"""How long `member wait` takes an outage for nodes that are still starting."""

POLL_S = 0.2

TRANSFER_S = 10.0
"""Timeout of a leadership transfer, including the cache's handover."""

COLUMNS = ("NODE", "ENDPOINT", "STATE", "VOTE IN 0", "SHOULD HOLD", "HOLDS")


wait_option = click.option("--wait", is_flag=True, help="Wait until all partitions have moved.")
timeout_option = click.option(
    "--timeout",
    type=Seconds(0),
    metavar="S",
    help="Stop waiting after S seconds. The time starts again whenever message bodies are copied."
    " The change itself continues.",
)


@contextlib.contextmanager
def administration(
    endpoints: str, keys: str | None = None, wait_s: float = WAIT_S
) -> Iterator[Administration]:
    """Connect to a cluster and map its errors to exit codes."""
    try:
        with Administration(listed(endpoints), wait_s, keys=keys) as found:
            yield found
    except Unavailable as error:
        raise NoQuorum(str(error)) from None
    except PermissionDenied as error:
        raise Denied(str(error)) from None
    except Busy as error:
        raise NotInTime(str(error)) from None
    except CorruptLog as error:
        raise Failed(str(error)) from None
    except (CoterieError, ValueError, OverflowError) as error:
        raise WrongUsage(str(error)) from None


def joined_peers(sources: Sources, dry_run: bool) -> str:
    """The `--peers` value for a node started with `--join`. A new node is added to the cluster, but
    only if its other settings are valid."""
    name = parsing.clean(sources.given("name") or "")
    if not name:
        raise WrongUsage("--join: requires --name and cannot be combined with --peers")
    directory = sources.data_dir(name)
    known = saved_peers(directory)
    if known is not None:
        return rebound(known, name, sources.given("bind"), sources.given("advertise"))
    try:
        address = own_address(sources.given("bind"), sources.given("advertise"))
        alone = sources.flags["peers"] = f"{parse_name(name)}={address}"
        node = NodeConfiguration.from_sources(sources)
        required, key = node.partitions, node.keys.current.own_public if node.keys else ""
        if dry_run:
            return alone
        # The first node may have started at the same time, and listens before it serves.
        wait_s = WAIT_S + node.raft_settings.listen_s
        with administration(",".join(sources.join), sources.given("keys"), wait_s) as cluster:
            if required is not None and (present := cluster.ring().partitions) not in (0, required):
                raise sources.wrong("partitions", f"this cluster has {present}; leave it out")
            return join_cluster(cluster, name, address, key, directory)
    except ConfigurationError:
        raise
    except ValueError as error:
        raise WrongUsage(f"--join: {error}") from None
    except OSError as error:
        raise Failed(f"--data: {error}") from None


@click.group()
def member() -> None:
    """List, add and remove nodes, and wait for replication."""


@member.command("ls")
@endpoints_option
@json_option
def list_members(endpoints: str, as_json: bool) -> None:
    """List the nodes of the cluster and the partitions they hold."""
    with administration(endpoints) as cluster:
        members, ring = cluster.members(), cluster.ring()
    if as_json:
        rows = [_as_json(row) for row in members]
        click.echo(json.dumps({"members": rows, "remaining": ring.remaining}, indent=2))
        return
    click.echo(aligned([COLUMNS, *(_cells(row) for row in members)]))


@member.command()
@click.argument("name", metavar="NODE")
@click.argument("address", metavar="HOST:PORT[:PEERS[:PUB]]")
@click.option("--public-key", default="", help="What `coterie keys add` printed for NODE.")
@endpoints_option
@wait_option
@timeout_option
@json_option
def add(
    name: str,
    address: str,
    public_key: str,
    endpoints: str,
    wait: bool,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Add NODE, which serves clients at HOST:PORT (peers on PORT+100, PUB on PORT+200).

    NODE becomes a member once you start it. In a cluster without keys, `coterie node --join` adds
    and starts a node in one step.
    """
    with administration(endpoints) as cluster:
        where = parse_address(address)
        parse_name(name)
        cluster.add(name, *where, _node_key(cluster, public_key.strip()))
        row, reports = cluster.member(name), _reports(cluster)
        if wait:
            _await(cluster, name, "is joining", lambda now: _has_joined(now, name), timeout)
            row = cluster.member(name)
            _warn_of_zones(_reports(cluster))
    if row is None:
        raise Failed(f"{name} was removed meanwhile; see: coterie member ls")
    if as_json:
        click.echo(json.dumps(_as_json(row)))
    elif row.state == "joining":
        given = endpoints.replace("tcp://", "")
        click.echo(f"{name} may join; start it on its machine:")
        access = "" if is_loopback(where[0]) else " --insecure"
        access = " --keys node.key" if key_files.find(None) else access
        flags = access + "".join(f" {flag}" for flag in _flags_like_others(reports))
        click.echo(f"  coterie node --name {name} --join {given} --bind {address}{flags}")
    elif wait:
        click.echo(f"{name} has joined and holds its share: {len(row.holds)} partitions")
    else:
        click.echo(f"{name} is a member; its partitions move: coterie status")


def _flags_like_others(reports: Mapping[str, Report]) -> Iterator[str]:
    """What a new node needs because the members have it. Capitals are for the operator to fill."""
    if any(one.process.http_url.startswith("https:") for one in reports.values()):
        yield "--http-tls-cert tls.crt --http-tls-key tls.key"
    if any(one.process.store for one in reports.values()):
        yield "--store URL"
    if any(any(one.placement.zones.values()) for one in reports.values()):
        yield "--zone ZONE"


def _node_key(cluster: Administration, public: str) -> str:
    if public and not key_files.is_key(public):
        raise WrongUsage("--public-key: give the 40 characters from 'coterie keys add', in quotes")
    ours = key_files.find(None)
    if public and ours is not None:
        admins = [key for keys in _loaded(_reports(cluster)) for key in keys.admins]
        users = [user.key for user in cluster.users().users]
        if public in (*ours.current.cluster, ours.current.public, *admins, *users):
            raise WrongUsage("--public-key: a node needs a key of its own; see 'coterie keys add'")
    return public


def _reports(cluster: Administration) -> dict[str, Report]:
    return decode_all(cluster.described())


def _loaded(reports: Mapping[str, Report]) -> list[LoadedKeys]:
    """The keys that each node has loaded."""
    return [one.process.keys for one in reports.values() if one.process.keys]


@member.command()
@click.argument("name", metavar="NODE")
@endpoints_option
@wait_option
@timeout_option
@click.option(
    "--force",
    is_flag=True,
    help="Begin even if the other nodes lack room. The partitions then wait until there is room.",
)
@json_option
def remove(
    name: str, endpoints: str, wait: bool, timeout: float | None, as_json: bool, force: bool = False
) -> None:
    """Remove NODE permanently. Its key loses the admin role at once. Its partitions move away,
    then its key is revoked and it exits.

    A dead node is removed in the same way. A removal that would cost any group its quorum is
    refused with exit code 69, and so is one for which the other nodes lack memory or disk space.
    """
    with administration(endpoints) as cluster:
        row = cluster.member(name)
        if row is None:
            known = ", ".join(row.node for row in cluster.members())
            raise WrongUsage(f"no node {name!r}; there are {known}")
        if not force and row.state == "member":
            _require_room(_reports(cluster), name)
        cluster.remove(name)
        try:
            _warn_of_zones(_reports(cluster), leaving=name)
            if wait:
                _await(cluster, name, "is leaving", lambda now: _row(now, name) is None, timeout)
            members, reports = cluster.members(), _reports(cluster)
        except PermissionDenied:
            if not _has_key_of(name):
                raise
            members, reports = (), {}  # The last step of the removal has revoked our key.
    row = next((one for one in members if one.node == name), None)
    if as_json:
        click.echo(json.dumps({"node": name, "removed": row is None}))
    elif row is None:
        click.echo(
            f"{name} is no longer a member. Disable its service, remove its container or scale "
            "its StatefulSet down, and only then delete its data"
        )
    else:
        notes = _removal_notes(members, reports)
        click.echo(f"{name} is leaving and its partitions are moving; {notes}see: coterie status")
    if any(keys.admits_cluster_key for keys in _loaded(reports)):
        click.echo(
            f"warning: {name}'s key file keeps working, because the nodes still share a key; see"
            " 'Move from a shared key' in docs/security.md",
            err=True,
        )


def _require_room(reports: Mapping[str, Report], leaving: str) -> None:
    if lacks := room.Forecast(reports).lacks_without(leaving):
        raise NoQuorum(
            f"cannot remove {leaving}, because its partitions do not fit:"
            f" {', '.join(map(room.describe, lacks))}. Add a node first, raise those limits, or"
            " delete data. With --force, the removal begins and waits for room"
        )


def _warn_of_zones(reports: Mapping[str, Report], leaving: str = "") -> None:
    zoned = [one for one in reports.values() if one.placement.zones]
    zones = staying_zones(newest_report(zoned)) if zoned else {}
    zones.pop(leaving, None)
    for problem in layout_problems(zones):
        click.echo(f"warning: {f'without {leaving}, ' if leaving else ''}{problem}", err=True)


def _has_key_of(name: str) -> bool:
    ours = key_files.find(None)
    return ours is not None and bool(ours.current.own_secret) and ours.current.name == name


def _removal_notes(members: Sequence[MemberRow], reports: Mapping[str, Report]) -> str:
    """What an unfinished removal has not done and waits for, to precede further advice."""
    excused = [*reports, *(row.node for row in members if row.is_dead)]
    obstacle = removal_obstacle({row.node: row.state for row in members}, excused)
    key = "its key is not revoked yet" if _loaded(reports) else ""
    return "".join(f"{note}; " for note in (key, obstacle) if note)


@member.command("wait")
@click.argument("names", nargs=-1, metavar="[NODE]...")
@endpoints_option
@timeout_option
@click.option(
    "--allow-dead",
    is_flag=True,
    help="Stop waiting for any dead member, other than a NODE, once its copies have moved.",
)
@click.option(
    "--ignore-plugin-faults",
    is_flag=True,
    help="Do not wait for nodes on which a plugin fails, as while you undo a bad rollout.",
)
@json_option
def wait_for_replication(
    endpoints: str,
    timeout: float | None,
    as_json: bool,
    ignore_plugin_faults: bool = False,
    names: Sequence[str] = (),
    allow_dead: bool = False,
) -> None:
    """Wait until every member is up, caught up and voting, and no partition has to move.

    Run it before you stop the next node, and give the node that you have just started as NODE. The
    command waits for each NODE, even a dead one. If `coterie member ls` does not list a NODE within
    a minute, the command exits 64.

    The command also waits for other members that are down, with two exceptions: a member that
    `coterie status` already showed as `dead` when the wait began, and one that a new node has
    replaced. For those, it waits only until their copies have moved.

    The command keeps waiting through a loss of quorum. It does not wait for a move that only evens
    out the nodes, if the target lacks the memory or disk space for that move. At the timeout it
    exits 69 if `coterie status` would fail, and otherwise 75.
    """
    deadline = _deadline(timeout)
    addresses = listed(endpoints)
    joined_by, started_by = time.monotonic() + JOIN_S, time.monotonic() + START_S
    refill = Refill()
    attendance = Attendance(names, allow_dead)
    with (
        administration(endpoints) as cluster,
        Observer(addresses) as observer,
        count_bar("replicating") as show,
    ):
        # The first sample notes the commit indexes that all replicas must reach.
        status = observer.sample(read=False)
        refill.update(status.reports.values())
        _attend(cluster, status, attendance)
        while True:
            time.sleep(POLL_S)
            status = observer.sample()
            found = status.diagnosis
            if found.errors:  # Group 0 can declare a member dead while a partition is unavailable.
                _attend(cluster, status, attendance)
            if ignore_plugin_faults:
                rest = [one for one in found.problems if one.code != Cause.PLUGIN_FAULT]
                found = found._replace(problems=rest)
            if refill.update(status.reports.values()):
                deadline = _deadline(timeout)
            moves, obstacle = _obstacle(cluster, found, refill, attendance)
            note = obstacle
            if time.monotonic() < started_by and _has_only_outage(found):
                note = "waiting for the nodes to start and elect their leaders"
            show(found.replicas_ready, found.replicas + moves, note)
            if not obstacle:
                break
            if attendance.unknown and time.monotonic() >= min(joined_by, deadline):
                raise ValueError(attendance.unknown)
            if time.monotonic() >= deadline:
                waits = [one for one in found.problems if one.code == Cause.MOVE_WAITS]
                steps = [f"\n  {p}" for p in (*found.pending, *waits) if p.next_step != WAIT]
                error = NotInTime if status.ok else NoQuorum
                raise error(f"timed out: {obstacle}{''.join(steps)}")
    if as_json:
        click.echo(json.dumps({"replicas": found.replicas, "failures_tolerated": found.tolerates}))
    else:
        click.echo(f"replication is complete; the cluster {tolerance(found)}")


def _has_only_outage(found: Diagnosis) -> bool:
    return {error.code for error in found.errors} == {Cause.UNAVAILABLE}


def _deadline(timeout: float | None) -> float:
    return time.monotonic() + (math.inf if timeout is None else timeout)


def _attend(cluster: Administration, status: Status, attendance: Attendance) -> None:
    """Note the leader's list of members. A node that has just started reports an old one."""
    if status.quorum:
        with contextlib.suppress(Unavailable, Busy, PermissionDenied):
            attendance.update(cluster.members())


def _obstacle(
    cluster: Administration, found: Diagnosis, refill: Refill, attendance: Attendance
) -> tuple[int, str]:
    """The partitions that have to move, and why replication is incomplete ("" if it is not)."""
    if found.errors:
        return 0, found.errors[0].message
    try:
        rows = cluster.members()
        moves = max(0, cluster.ring().remaining - len(room.waiting_groups(found.problems)))
    except (Unavailable, Busy) as error:
        return 0, str(error)
    attendance.update(rows)
    dead = [row.node for row in rows if _state(row) == "dead" or row.node in found.dead]
    changing = [row for row in rows if _state(row) in ("joining", "leaving")]
    obstacles = [attendance.unknown] if attendance.unknown else []
    obstacles += [refill.note] if refill.nodes else []
    obstacles += [
        f"{name} has not come back, and counts as dead; read its log, and stop no other node"
        for name in attendance.missing(dead)
    ]
    obstacles += [problem.message for problem in found.pending]
    obstacles += [f"{row.node} is {row.state}" for row in changing]
    return moves, next(iter(obstacles), f"{moves} partitions have to move" if moves else "")


@click.group()
def leader() -> None:
    """Transfer leadership."""


@leader.command()
@click.argument("where", nargs=-1, required=True, metavar="[GROUP] NODE")
@endpoints_option
@json_option
def transfer(where: tuple[str, ...], endpoints: str, as_json: bool) -> None:
    """Make NODE the leader of GROUP (default 0, which holds the locks).

    The transfer of a partition does not last. The cluster prefers one leader for each partition,
    and that node leads again once it has been a healthy follower for 30 s.
    """
    *groups, name = where
    if len(groups) > 1 or not all(group.isascii() and group.isdigit() for group in groups):
        raise WrongUsage("give a group's number and a node's name, as in: 0 node2")
    group = int(groups[0]) if groups else CONTROL
    with administration(endpoints) as cluster:
        partitions = cluster.ring().partitions
        if partitions and group > partitions:
            raise WrongUsage(f"no group {group}; the groups are 0 to {partitions}")
        now = before = cluster.leaders().get(group)
        if before != name:
            cluster.transfer_leadership(group, name)
            for _ in rounds(time.monotonic() + TRANSFER_S, POLL_S / 4):
                if (now := cluster.leaders().get(group)) == name:
                    break
    if now != name:
        leads = f"{now} leads" if now else "nobody leads"
        raise NotInTime(f"{leads} group {group}, not {name}; see 'coterie status', try again")
    if as_json:
        click.echo(json.dumps({"group": group, "leader": now, "before": before}))
    else:
        click.echo(f"{name} leads group {group}" + (" already" if before == name else ""))


class Progress(NamedTuple):
    """The state of a membership change."""

    members: tuple[MemberRow, ...]
    ring: Ring
    refill: Refill
    reports: Mapping[str, Report]


def _row(progress: Progress, name: str) -> MemberRow | None:
    return next((row for row in progress.members if row.node == name), None)


def _has_joined(progress: Progress, name: str) -> bool:
    row = _row(progress, name)
    complete = progress.ring.remaining == 0 and not progress.refill.lacks(name)
    report = progress.reports.get(name)
    reasons = report.process.health if report is not None else []
    is_joining = any(one.code == Cause.JOINING for one in reasons)
    return row is None or (_state(row) == "member" and complete and not is_joining)


def _await(
    cluster: Administration,
    name: str,
    verb: str,
    done: Callable[[Progress], bool],
    timeout: float | None,
) -> None:
    """Wait until `done`, with a progress bar of the groups moved."""
    deadline, refill = _deadline(timeout), Refill()
    total = 0
    with count_bar(f"{name} {verb}") as show:
        while True:
            try:
                reports = _reports(cluster)  # first, or a new zone could outdate the ring
                now = Progress(cluster.members(), cluster.ring(), refill, reports)
            except Unavailable:
                # The change goes on after an election, so use the time that was given.
                if timeout is None or time.monotonic() >= deadline:
                    raise
                continue
            if refill.update(now.reports.values()):
                deadline = _deadline(timeout)
            total = max(total, now.ring.remaining)
            show(total - now.ring.remaining, total, "" if done(now) else _pending(now, name))
            if done(now):
                return
            if time.monotonic() >= deadline:
                raise NotInTime(f"timed out while {name} {verb}: {_pending(now, name)}")
            time.sleep(POLL_S)


def _pending(progress: Progress, name: str) -> str:
    """Why the change is not complete yet."""
    row = _row(progress, name)
    leaving = row is not None and row.state == "leaving"
    if row is not None and not row.incarnation and not leaving:
        return "it has not connected yet; is it running?"
    if row is not None and _state(row) == "dead":
        return "it has stopped responding, and counts as dead; read its log"
    notes = _removal_notes(progress.members, progress.reports) if leaving else ""
    moving = f"{progress.ring.remaining} groups are still moving; see: coterie member ls"
    waits = [str(one) for one in room.problems(progress.reports) if one.code == Cause.MOVE_WAITS]
    return notes + (progress.refill.note or next(iter(waits), moving))


def _cells(row: MemberRow) -> tuple[str, ...]:
    vote = "yes" if row.voter else "no"
    counts = str(len(row.groups)), str(len(row.holds))
    return row.node, row.client_endpoint, _state(row), vote, *counts


def _state(row: MemberRow) -> str:
    return "dead" if row.is_dead and row.state != "leaving" else row.state


def _as_json(row: MemberRow) -> dict[str, Any]:
    return {
        "node": row.node,
        "incarnation": f"{row.incarnation:016x}",  # JSON readers may round 64-bit numbers
        "voter": row.voter,
        "state": row.state,
        "dead": row.is_dead,
        "client_endpoint": row.client_endpoint,
        "peer_endpoint": row.peer_endpoint,
        "publish_endpoint": row.publish_endpoint,
        "groups": list(row.groups),
        "holds": list(row.holds),
    }
