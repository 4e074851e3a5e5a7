"""`coterie config check`: validates a node's settings without starting it."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import click

from ...clients.cli.common import WrongUsage
from ..admin.status import aligned
from .commands import configure, node
from .common import json_option


@click.group()
def config() -> None:
    """Check a node's settings."""


@config.command(params=list(node.params))
@click.argument("file", required=False)
@json_option
def check(file: str | None, as_json: bool, **flags: str | None) -> None:
    """Validate FILE, the environment and the flags, and print each setting with its source.

    Exits 64 if a setting is invalid. It writes nothing, and compares the settings with neither the
    node's data nor the cluster.
    """
    if file and flags["config"]:
        raise WrongUsage("give either FILE or --config")
    found, sources = configure({**flags, "config": file or flags["config"]}, dry_run=True)
    _check_directory(found.data_dir)
    rows = [
        (name, _redacted(name, value), source.removesuffix(f": {name}"))
        for name, (value, source) in sorted(sources.used.items())
        if not (name == "peers" and found.join)
    ]
    if as_json:
        click.echo(json.dumps({row[0]: {"value": row[1], "source": row[2]} for row in rows}))
    else:
        cells = [(name, source, " ".join(value.split()) or "-") for name, value, source in rows]
        click.echo(aligned([("SETTING", "SOURCE", "VALUE"), *cells]))
        click.echo(f"the configuration of {found.name} is valid")


def _check_directory(data: Path) -> None:
    nearest = next(path for path in (data, *data.absolute().parents) if os.path.exists(path))
    if not nearest.is_dir():
        raise WrongUsage(f"data: {nearest} is not a directory")
    if not os.access(nearest, os.W_OK | os.X_OK):
        click.echo(f"warning: this user cannot write to {nearest}", err=True)


def _redacted(name: str, value: str) -> str:
    if name == "http_token":
        return value and "***"
    if name.endswith("store"):  # a password is in the user part or the query
        return re.sub(r"(?s)(?<=://)[^?#]*(?=@)|(?<=[?#]).*", "***", value)
    return value
