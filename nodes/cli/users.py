"""The `user` commands. Secrets are made here; the cluster sees only public keys and hashes."""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Iterable
from pathlib import Path

import click

from ...clients.cli.common import Failed, WrongUsage
from ...clients.config import key_files as keys
from ...clients.config import parsing
from ...clients.errors import CoterieError, Indeterminate, Unavailable
from ...protocols.users.messages import AddUser, GrantRules, RemoveUser, User
from ...protocols.users.rules import INITIAL_ADMIN, hash_token, parse_rule
from ..admin.administration import Administration
from ..admin.status import aligned
from .common import endpoints_option, json_option
from .members import administration

allow_option = click.option(
    "--allow",
    multiple=True,
    metavar="RULE",
    help="KIND:PATTERN:read|write, where KIND is lock, queue, cache or a plugin. Repeatable.",
)


@click.group()
def user() -> None:
    """Add, list and remove users. Needs an admin's key."""


@user.command()
@click.argument("name")
@allow_option
@click.option("--admin", is_flag=True, help="Allow everything, including administration.")
@click.option("--out", metavar="FILE", help="Write the user's new key to this file.")
@click.option("--token", "with_token", is_flag=True, help="Print a new HTTP bearer token, once.")
@endpoints_option
@json_option
def add(
    name: str,
    allow: tuple[str, ...],
    admin: bool,
    out: str | None,
    with_token: bool,
    endpoints: str,
    as_json: bool,
) -> None:
    """Add a user with a key file, an HTTP token or both."""
    if not out and not with_token:
        raise WrongUsage("give --out FILE for a key, --token for HTTP, or both")
    token = f"coterie_{secrets.token_urlsafe(32)}" if with_token else None
    with administration(endpoints) as cluster:
        rules, own = _rules(allow), keys.find(None)
        if own is None:
            raise WrongUsage("users need a cluster with keys; give an admin's key with --keys")
        revision = cluster.users().revision
        path, public = parsing.path(out) if out else None, ""
        if path is not None:
            issued = own.current.issue(name)
            keys.save(path, issued)  # first, so that no user is left without its key
            public = issued.public
        new = User(name, rules, admin, public, hash_token(token) if token else b"")
        _add(cluster, AddUser(new, revision), path)
    if as_json:
        click.echo(json.dumps({**_as_json(new), "token": token}, indent=2))
        return
    click.echo(f"added {name}" + (f"; its key is in {path}" if path else ""), err=with_token)
    if token:
        click.echo(token)


def _add(cluster: Administration, operation: AddUser, key_file: Path | None) -> None:
    """Delete the new key file if the user was certainly not added."""
    try:
        while True:
            with contextlib.suppress(Indeterminate):  # raced with a removal
                return cluster.change_users(operation)
            operation = AddUser(operation.user, cluster.users().revision)
    except Unavailable as error:
        raise Unavailable(f"{error}. 'coterie user ls' shows if the user was added") from None
    except CoterieError:
        if key_file is not None:
            key_file.unlink()
        raise


@user.command()
@click.argument("name")
@allow_option
@endpoints_option
def grant(name: str, allow: tuple[str, ...], endpoints: str) -> None:
    """Give a user more rules. Its key and token stay the same."""
    if not allow:
        raise WrongUsage("give at least one --allow RULE")
    with administration(endpoints) as cluster:
        rules = _rules(allow)
        cluster.change_users(GrantRules(name, _find(cluster, name).id, rules))
    click.echo(f"granted {' '.join(rules)} to {name}")


@user.command("ls")
@endpoints_option
@json_option
def list_users(endpoints: str, as_json: bool) -> None:
    """List the users and their rules."""
    with administration(endpoints) as cluster:
        users = cluster.users().users
    if as_json:
        click.echo(json.dumps({"users": [_as_json(one) for one in users]}, indent=2))
        return
    rows = [("NAME", "ROLE", "CREDENTIALS", "RULES")]
    for one in users:
        has = ",".join(k for k, value in (("key", one.key), ("token", one.token_hash)) if value)
        rows.append((one.name, "admin" if one.admin else "user", has, " ".join(one.rules) or "-"))
    click.echo(aligned(rows))


@user.command()
@click.argument("name")
@endpoints_option
def remove(name: str, endpoints: str) -> None:
    """Remove a user. Its open connections lose access, and its locks are released."""
    with administration(endpoints) as cluster:
        cluster.change_users(RemoveUser(name, _find(cluster, name).id))
    click.echo(f"removed {name}")


def _rules(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(str(parse_rule(text)) for text in texts))


def _find(cluster: Administration, name: str) -> User:
    if name == INITIAL_ADMIN.user.name:
        raise WrongUsage("the initial admin is not a user; see 'coterie keys rotate --admin'")
    found = next((one for one in cluster.users().users if one.name == name), None)
    if found is None:
        raise Failed(f"there is no user {name!r}; see 'coterie user ls'")
    return found


def _as_json(one: User) -> dict[str, object]:
    return {
        "name": one.name,
        "admin": one.admin,
        "rules": one.rules,
        "public_key": one.key or None,
        "has_token": bool(one.token_hash),
    }
