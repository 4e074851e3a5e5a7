"""The `lock` and `locks` commands. Imports are deferred so that `coterie lock` starts fast."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, NoReturn

import click

from ..errors import CoterieError, LockLost
from .common import (
    TIMEOUT_S,
    Failed,
    NoQuorum,
    NotInTime,
    connected,
    echo_json,
    endpoints_option,
    escaped,
    json_option,
    note,
    table,
    timeout_option,
)

if TYPE_CHECKING:
    from ..locks.inspection import Claimant, LockInfo, Owner, Wait
    from ..locks.lock import Lock
    from ..sync import Client

CONNECT_S = 2.0
"""However short --timeout is, reaching a distant cluster may take this long."""


@click.command()
@endpoints_option
@click.argument("name")
@click.option("--shared", is_flag=True, help="Hold it together with other shared holders.")
@timeout_option
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
def lock(name: str, shared: bool, timeout: float | None, command: tuple[str, ...]) -> NoReturn:
    """Run COMMAND while holding the lock NAME.

    COMMAND gets the fencing token in COTERIE_LOCK_TOKEN. Without COMMAND, print the token and hold
    the lock until a signal arrives, and then exit 0. If the lock is lost, COMMAND and its
    descendants get SIGTERM, and SIGKILL 5 s later. If this process gets SIGTERM or SIGKILL, they
    get the same signal.

    Exits with COMMAND's code, or 128 + n if signal n killed it. Other codes: 76 lock lost, 75 timed
    out, 69 no quorum, 64 usage error.
    """
    from .child_process import LOCK_DELAY_S, Guard, Signalled

    client_timeout = TIMEOUT_S if timeout is None else min(TIMEOUT_S, max(timeout, CONNECT_S))
    guard = Guard(command)
    try:
        with guard.signals(), connected(client_timeout) as client:
            wanted = client.lock(name, shared=shared, lock_delay=LOCK_DELAY_S if command else 0)
            is_held = wanted.locked()  # fails if there is no leader; acquire would wait
            if not command and name in locks.commands:
                note(f"{name!r} is a lock's name here; did you mean 'coterie locks {name}'?")
            if is_held and not shared and timeout != 0 and sys.stderr.isatty():
                note(f"waiting for the lock {name!r}; 'coterie locks ls' shows its holder")
            if not wanted.acquire(timeout=-1 if timeout is None else timeout):
                _timed_out(client, name, timeout or 0.0)
            try:
                code = guard.run(name, wanted.token, wanted.on_lost)
            finally:
                _release(wanted)
    except Signalled as signalled:
        code = 128 + signalled.number
    raise SystemExit(code)


def _release(held: Lock) -> None:
    """Only warn about an unconfirmed release, to preserve the command's exit code."""
    try:
        held.release()
    except LockLost:
        raise
    except CoterieError as error:
        click.echo(f"Warning: the lock may be held until its session ends: {error}", err=True)


def _timed_out(client: Client, name: str, timeout: float) -> NoReturn:
    status = client.status()
    if status["leader"] is None:
        silent = [node["endpoint"] for node in status["nodes"] if not node["answers"]]
        count = len(status["nodes"])
        text = f"no leader; {count - len(silent)} of {count} nodes answer"
        text += f"; could not reach {', '.join(silent)}" if silent else ""
        text += "; try 'coterie status'"
        raise NoQuorum(client._driver.disk_full or text)
    cause = client._driver.outage or "see 'coterie locks ls'"
    raise NotInTime(f"the lock {name!r} was not acquired within {timeout:g} s; {cause}")


@click.group()
def locks() -> None:
    """List and watch locks, or release one by force."""


@locks.command()
@endpoints_option
@click.argument("prefix", default="")
@json_option("Print a JSON list.")
def ls(prefix: str, as_json: bool) -> None:
    """List held or awaited locks whose names start with PREFIX."""
    with connected() as client:
        found = client.locks(prefix)
    if as_json:
        echo_json([_to_json(info) for info in found])
        return
    rows = [
        (info.name, info.mode, str(info.token), _names(info.holders), _names(info.waiters))
        for info in found
    ]
    table(("NAME", "MODE", "TOKEN", "HOLDERS", "WAITERS"), rows)


@locks.command()
@endpoints_option
@click.argument("prefix", default="")
@json_option("Print one JSON object per line.")
def watch(prefix: str, as_json: bool) -> None:
    """Print changes to locks whose names start with PREFIX, until Ctrl-C.

    Current holders are printed first, as "listed".
    """
    with connected() as client:
        client.locks(prefix)  # fails if there is no leader; the watch would wait
        for event in client.watch_locks(prefix):
            if as_json:
                echo_json(event._asdict())
            else:
                who = f"{event.client or '?'}#{event.number}"
                token = f"token {event.token}" if event.token else ""
                click.echo(escaped(f"{event.kind:10}  {event.name}  {who}  {token}".rstrip()))
            sys.stdout.flush()


@locks.command()
@endpoints_option
@click.argument("name")
def release(name: str) -> None:
    """Revoke the lock NAME and grant it to the next waiter.

    For a Django lock, NAME is the value of `lock.name`. The old holder may learn late that it has
    lost the lock; only a fence stops it. Exits 1 if the lock was not held.
    """
    with connected() as client:
        if not (_release_timed(client, name) or client.force_release(name)):
            raise Failed(f"nobody holds {name!r}; 'coterie locks ls' lists held locks")
    click.echo(f"{name} was taken from its holders")


def _release_timed(client: Client, name: str) -> bool:
    """Free a Django lock that 0.9 took with a timeout. Return False if `name` is no such lock."""
    from ..contrib._shared.migration.lock_expiry import LockExpiry, expiry_cache_name

    for scope in [name[:end] for end, letter in enumerate(name) if letter == "/"]:
        try:
            expiry = LockExpiry(client.cache(expiry_cache_name(scope)), name)
            token = expiry.holder()
        except ValueError:  # No cache can have that name.
            continue
        except CoterieError as error:  # Other locks must not depend on the caches.
            note(f"if 0.9 took this as a Django lock with a timeout, it stays taken: {error}")
            return False
        if token is not None:
            # After the holder's exit, the first waiter has the coterie lock, and must keep it.
            if any(one.name == name and one.token == token for one in client.locks(name)):
                client.force_release(name)
            expiry.end(token)
            return True
    return False


@locks.command("delete-fence")
@endpoints_option
@click.argument("name")
@click.option("--prefix", is_flag=True, help="Delete all whose names begin with NAME.")
def delete_fence(name: str, prefix: bool) -> None:
    """Delete the fence NAME and print how many were deleted. Stale tokens stay stale."""
    with connected() as client:
        click.echo(client.fence(name).delete(prefix=prefix))


@locks.command()
@endpoints_option
@json_option("Print a JSON list.")
@click.option("--dot", "as_dot", is_flag=True, help="Print a Graphviz DOT graph.")
def graph(as_json: bool, as_dot: bool) -> None:
    """Show the wait-for graph."""
    with connected() as client:
        edges, owners = client._graph()
    if as_json:
        echo_json([edge._asdict() for edge in edges])
        return
    names = {owner.number: _named(owner) for owner in owners}
    rows = [_edge(edge, names) for edge in edges]
    if as_dot:
        lines = [
            f"  {_quoted(waiter)} -> {_quoted(holder)} [label={_quoted(name)}];"
            for waiter, holder, name in rows
        ]
        click.echo("\n".join(["digraph waits {", *lines, "}"]))
    else:
        table(("WAITER", "HOLDER", "LOCK"), rows)


def _named(owner: Owner) -> str:
    kind = "transaction " if owner.transaction else ""
    return f"{kind}{owner.client or '?'}#{owner.number}"


def _quoted(text: str) -> str:
    """Quote a string for DOT."""
    quoted = escaped(text).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{quoted}"'


def _edge(edge: Wait, names: dict[int, str]) -> tuple[str, str, str]:
    waiter, holder = names.get(edge.waiter), names.get(edge.holder)
    return (waiter or f"#{edge.waiter}", holder or f"#{edge.holder}", edge.name)


def _to_json(info: LockInfo) -> dict[str, object]:
    return {
        "name": info.name,
        "mode": info.mode,
        "token": info.token,
        "holders": [claimant._asdict() for claimant in info.holders],
        "waiters": [claimant._asdict() for claimant in info.waiters],
    }


def _names(claimants: list[Claimant]) -> str:
    named = [claimant.client or "?" for claimant in claimants]
    shown = ", ".join(named[:3])
    return f"{shown}, … ({len(named)})" if len(named) > 3 else shown or "-"
