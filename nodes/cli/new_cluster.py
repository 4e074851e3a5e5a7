"""Options and output of the commands that create a cluster offline: `restore` and `recover`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import click

from ...clients.cli.common import WrongUsage
from ..config.addresses import parse_peers
from ..local.layout import numbered, peers_option, save_layout
from ..storage.disk import DiskError
from ..storage.restore import PluginsDiffer
from .common import checking, data_option, port_option

_OPTIONS = (
    data_option,
    click.option(
        "--nodes", type=click.IntRange(1, 15), help="Number of nodes for `coterie up` [3]."
    ),
    port_option,
    click.option("--peers", help="The --peers of a cluster that runs on several machines."),
    click.option(
        "--without-plugin",
        "without",
        multiple=True,
        metavar="NAME",
        help="Leave out this plugin and its data.",
    ),
)


def new_cluster_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


class NewCluster:
    """The cluster that `new_cluster_options` describe."""

    def __init__(self, data: Path, nodes: int | None, port: int | None, peers: str | None) -> None:
        if peers is not None and (nodes is not None or port is not None):
            raise WrongUsage("--peers: cannot be combined with --nodes or --port")
        self._data = data
        self._peers_option = peers
        self._plans = numbered(nodes, port)
        with checking("--peers"):
            self.peers = parse_peers(peers_option(self._plans) if peers is None else peers)

    def require_empty(self) -> None:
        if self._data.exists() and any(self._data.iterdir()):
            raise click.ClickException(f"{self._data} is not empty; give another --data")

    @contextlib.contextmanager
    def creating(self) -> Iterator[None]:
        """Wraps the writing of the node directories."""
        data = self._data
        try:
            self.require_empty()
            yield
            if self._peers_option is None:
                save_layout(data, self._plans)
        except (DiskError, PluginsDiffer) as error:
            raise click.ClickException(str(error)) from None
        except OSError as error:
            raise click.ClickException(f"{error.filename or data}: {error.strerror}") from None

    def print_start_command(self, origin: str, external: bool) -> None:
        data, names = self._data, ", ".join(peer.name for peer in self.peers)
        click.echo(f"{data} holds a new cluster of {names} with the state of {origin}; start it:")
        store = " --store URL" if external else ""
        if self._peers_option is None:
            click.echo(f"  coterie up --data {data}{store}")
        else:
            click.echo(
                "  stop the old nodes\n"
                f"  make {data}/NAME the data directory of each node, on its machine\n"
                "  start each with its usual settings (its service, or its --config and --keys),"
                f" and --peers {self._peers_option}{store}\n"
                "'Start the new cluster' in docs/runbook.md has a script for these steps"
            )
