"""The `plugin` command."""

from __future__ import annotations

import sys

import click

from ...clients.cli.common import Failed, WrongUsage
from ...clients.errors import Unsupported
from ...protocols.versions import is_removable
from .common import endpoints_option
from .members import administration


@click.group()
def plugin() -> None:
    """Enable or remove a plugin."""


@plugin.command()
@click.argument("name")
@endpoints_option
def enable(name: str, endpoints: str) -> None:
    """Enable the plugin NAME. First install it on every node, and restart each node.

    Exits 1 if a member lacks it, and 75 if one is down. It is safe to repeat.
    """
    _change(endpoints, name, enabled=True, asks=False)
    click.echo(f"{name} is enabled")


@plugin.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@endpoints_option
def remove(name: str, yes: bool, endpoints: str) -> None:
    """Remove the plugin NAME and drop all its data. It is safe to repeat."""
    _change(endpoints, name, enabled=False, asks=not yes)
    click.echo(f"{name} is removed; its package can be uninstalled")


def _change(endpoints: str, name: str, *, enabled: bool, asks: bool) -> None:
    if not is_removable(name) or not name.isascii() or len(name) > 32:
        raise WrongUsage(f"{name!r} is not a third-party plugin; 'coterie status' lists them")
    with administration(endpoints) as cluster:
        try:
            stage = cluster.plugin_stage(name)
            if not (enabled or stage.version or stage.removals):
                raise Failed(f"{name} was never enabled; 'coterie status' lists the plugins")
            if asks and stage.version:
                _confirm(name)
            cluster.set_plugin(name, enabled, stage)
        except Unsupported as error:
            raise Failed(str(error)) from None


def _confirm(name: str) -> None:
    if sys.stdin is None or not sys.stdin.isatty():
        raise WrongUsage(f"this drops all data of {name}: confirm at a terminal, or add --yes")
    if not click.confirm(f"Drop all data of {name} for good?", err=True):
        raise Failed("nothing was removed")
