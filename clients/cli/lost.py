"""`queue lost`: lists the message bodies that no member has, and gives them up on confirmation."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from .common import (
    Failed,
    WrongUsage,
    connected,
    echo_json,
    endpoints_option,
    json_option,
    table,
)

if TYPE_CHECKING:
    from ..lost_bodies import Loss, LostBodyClient

TIMEOUT_S = 60.0
"""A leader may have to copy most of a file before it responds."""


@click.command()
@endpoints_option
@click.argument("files", nargs=-1)
@click.option(
    "--give-up", is_flag=True, help="Make the listed messages dead letters without a body."
)
@click.option("--yes", is_flag=True, help="With --give-up, do not ask for confirmation.")
@json_option("Print a JSON list.")
def lost(files: tuple[str, ...], give_up: bool, yes: bool, as_json: bool) -> None:
    """List the messages whose bodies no member has, by queue and file.

    FILES limits the command to these files, named as in the listing. Needs the admin role. Exits 69
    if a member that may have a missing body does not respond. With --give-up, it stops and exits 1
    at a file that has changed since the listing, or for which a member does not respond.
    """
    from ..lost_bodies import LostBodyClient

    if yes and not give_up:
        raise WrongUsage("--yes needs --give-up")
    with connected(TIMEOUT_S) as client:
        bodies = LostBodyClient(client._channel)
        losses = _select(bodies.find(), files)
        _show(losses, as_json)
        if losses and give_up:
            if not yes:
                _confirm(losses)
            _give_up(bodies, losses)
        elif losses and not as_json:
            click.echo("Copy each file into bodies/ of any replica, or add --give-up.", err=True)


def _select(losses: list[Loss], files: tuple[str, ...]) -> list[Loss]:
    names = {file.rpartition("/")[2] for file in files}
    if unknown := sorted(names - {loss.name for loss in losses}):
        raise Failed(f"{unknown[0]!r} is not a lost file; 'coterie queue lost' lists them")
    return [loss for loss in losses if not names or loss.name in names]


def _show(losses: list[Loss], as_json: bool) -> None:
    if as_json:
        echo_json([{"file": loss.name, "queues": dict(loss.file.queues)} for loss in losses])
    elif losses:
        rows = [
            (queue, str(count), loss.name)
            for loss in losses
            for queue, count in loss.file.queues or [("-", 0)]
        ]
        table(("QUEUE", "MESSAGES", "FILE"), sorted(rows, key=lambda row: row[0]))
    else:
        click.echo("no message body is known to be lost")


def _confirm(losses: list[Loss]) -> None:
    if sys.stdin is None or not sys.stdin.isatty():
        raise WrongUsage("nothing was given up: confirm at a terminal, or add --yes")
    total = sum(count for loss in losses for _, count in loss.file.queues)
    if not click.confirm(f"Give up these bodies ({total} in all) for good?", err=True):
        raise Failed("nothing was given up")


def _give_up(bodies: LostBodyClient, losses: list[Loss]) -> None:
    for loss in losses:
        outcome = bodies.give_up(loss)
        if not outcome.found:
            click.echo(f"{loss.name} is no longer in use", err=True)
        elif outcome.count:
            click.echo(f"gave up the lost part of {loss.name}", err=True)
        else:
            raise Failed(
                f"kept {loss.name} and the remaining files: it has changed since the listing, or a"
                " member did not respond. Run 'coterie queue lost' again"
            )
