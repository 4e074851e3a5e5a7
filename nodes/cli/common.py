"""Options shared by the node commands."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import click

from ...clients.cli import common
from ...clients.cli.values import ShellPath
from ...clients.config import parsing

DATA = "coterie-data"


@contextlib.contextmanager
def checking(flag: str = "") -> Iterator[None]:
    """Report a ValueError as wrong usage, of `flag` if the error does not name its source."""
    try:
        yield
    except ValueError as error:
        raise common.WrongUsage(f"{flag}: {error}" if flag else str(error)) from None


def listed(endpoints: str) -> list[str]:
    """Split a comma-separated list of endpoints."""
    return list(parsing.endpoints(endpoints))


data_option = click.option(
    "--data",
    type=ShellPath(file_okay=False),
    default=DATA,
    envvar="COTERIE_DATA",
    show_default=True,
    help="Data directory of the cluster.",
)
port_option = click.option(
    "--port", type=click.IntRange(1, 65000), help="Client port of node1 [7001]."
)


def endpoints_option(command: common.F) -> common.F:
    return common.endpoints_option(command, expose_value=True)


json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
