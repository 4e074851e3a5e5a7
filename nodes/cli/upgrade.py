"""The `upgrade` command."""

from __future__ import annotations

import json

import click

from ...clients.cli.common import Failed
from ...clients.errors import Unsupported
from .common import endpoints_option, json_option
from .members import administration


@click.group()
def upgrade() -> None:
    """Finish an upgrade of the nodes."""


@upgrade.command()
@endpoints_option
@json_option
def finish(endpoints: str, as_json: bool) -> None:
    """Raise the cluster version to that of the nodes' release. No node can go back afterwards.

    Exits 1 if only some members are upgraded, and 75 if one is down. It is safe to repeat.
    """
    with administration(endpoints) as cluster:
        try:
            old, new = cluster.finish_upgrade()
        except Unsupported as error:
            raise Failed(str(error)) from None
    if as_json:
        click.echo(json.dumps({"cluster_version": new, "before": old}))
    elif old < new:
        click.echo(f"the cluster version rose from {old} to {new}")
    else:
        click.echo(f"the cluster version is {new}; there is no upgrade to finish")
