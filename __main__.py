"""The command line: `coterie …` and `python -m coterie`.

Commands are imported on use, so `coterie lock` starts without loading the node. Usage errors exit
64 (EX_USAGE) in place of click's 2.
"""

from __future__ import annotations

import importlib
import io
import os
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

import click

EX_USAGE = 64

# command: (module, attribute, summary). Summaries are here so that `--help` imports nothing.
COMMANDS: dict[str, tuple[str, str, str]] = {
    "up": (".nodes.cli.commands", "up", "Run a cluster of node processes on this machine."),
    "down": (".nodes.cli.commands", "down", "End a cluster that runs detached."),
    "kill": (".nodes.cli.commands", "kill", "Kill a node of a running cluster (SIGKILL)."),
    "pause": (".nodes.cli.commands", "pause", "Stop a node's process without ending it (SIGSTOP)."),
    "resume": (".nodes.cli.commands", "resume", "Let a paused node go on (SIGCONT)."),
    "restart": (".nodes.cli.commands", "restart", "Start a node of a running cluster again."),
    "node": (".nodes.cli.commands", "node", "Run one node in this process."),
    "status": (".nodes.cli.commands", "status", "Show the nodes, the leader and what they hold."),
    "member": (".nodes.cli.members", "member", "List the nodes, let one join or leave."),
    "leader": (".nodes.cli.members", "leader", "Hand a leadership over."),
    "top": (".nodes.cli.top", "top", "Watch the nodes and what they do each second."),
    "lock": (".clients.cli.locks", "lock", "Take a lock, run a command under it."),
    "locks": (".clients.cli.locks", "locks", "See the locks of a cluster; take one away."),
    "queue": (".clients.cli.queue", "queue", "Put, get and look at messages."),
    "cache": (".clients.cli.cache", "cache", "Get, set and trace values of a cache."),
    "wal": (".nodes.cli.verify", "wal", "Look whether a node's log is whole."),
    "snapshot": (".nodes.cli.snapshot", "snapshot", "Back a cluster up; restore a backup."),
    "demo": (".nodes.demo.command", "demo", "See a cluster lose its leader and keep its promises."),
    "bench": (".bench.commands", "bench", "Measure a cluster, beside the bare path."),
    "chaos": (
        ".bench.verification.chaos.command",
        "chaos",
        "Hurt real nodes, judge what clients saw.",
    ),
    "simulate": (
        ".bench.verification.simulation.command",
        "command",
        "Run seeded worlds of crashes and cut networks.",
    ),
}


class LazyGroup(click.Group):
    """A command group that imports each command on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, attribute, _ = COMMANDS[cmd_name]
        command = getattr(importlib.import_module(module, __package__), attribute)
        if not isinstance(command, click.Command):
            raise TypeError(f"{module}.{attribute} is not a click command")
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, _, text) in COMMANDS.items()])


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="coterie")
def cli() -> None:
    """Locks, queues and a cache, replicated by Raft over a few ZeroMQ nodes.

    A client finds its cluster in COTERIE_ENDPOINTS (default tcp://127.0.0.1:7001).
    """


def _terminated(number: int, frame: object) -> None:
    """Turn SIGTERM into SystemExit so that commands clean up."""
    sys.exit(128 + number)


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line; exits 64 on wrong usage, 130 on Ctrl-C."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:  # closed by the caller
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115
        elif isinstance(stream, io.TextIOWrapper):  # unencodable output must not fail a command
            stream.reconfigure(errors="backslashreplace")
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _terminated)
    try:
        code = cli.main(args=arguments, prog_name="coterie", standalone_mode=False)
    except click.UsageError as error:
        error.show()
        code = EX_USAGE
    except click.ClickException as error:
        error.show()
        code = error.exit_code
    except click.Abort:
        code = 128 + signal.SIGINT
    except OSError as error:  # usually an unwritable standard output
        click.echo(f"Error: {error}", err=True)
        sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115  (it would fail again)
        code = 1
    sys.exit(code if isinstance(code, int) else 0)


if __name__ == "__main__":
    main()
