"""The command line: `coterie …` and `python -m coterie`.

Commands are imported on use, so `coterie lock` starts without loading the node. Usage errors exit
64 (EX_USAGE) in place of click's 2.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import io
import os
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

import click

EX_USAGE = 64

YOUNG_OBJECTS = 100_000
"""More than a client's imports allocate, so that no garbage collection slows a command's start."""

# command: (module, attribute, summary). Summaries are here so that `--help` imports nothing.
SECTIONS: dict[str, dict[str, tuple[str, str, str]]] = {
    "Run a cluster on this machine": {
        "up": (".nodes.cli.commands", "up", "Run a cluster of node processes on this machine."),
        "down": (".nodes.cli.commands", "down", "Stop a cluster started with `up`."),
        "kill": (".nodes.cli.commands", "kill", "Kill a node of a local cluster (SIGKILL)."),
        "pause": (".nodes.cli.commands", "pause", "Suspend a node's process (SIGSTOP)."),
        "resume": (".nodes.cli.commands", "resume", "Resume a paused node (SIGCONT)."),
        "restart": (".nodes.cli.commands", "restart", "Restart a node of a local cluster."),
        "demo": (".nodes.demo.command", "demo", "Demonstrate failover on a temporary cluster."),
    },
    "Use locks, queues, topics and caches": {
        "lock": (".clients.cli.locks", "lock", "Run a command while holding a lock."),
        "locks": (".clients.cli.locks", "locks", "List and watch locks, or release one by force."),
        "queue": (".clients.cli.queue", "queue", "Put, get and inspect messages."),
        "topic": (".clients.cli.topic", "topic", "Publish messages, and subscribe to them."),
        "cache": (".clients.cli.cache", "cache", "List caches; get, set and delete their keys."),
    },
    "Watch a cluster": {
        "status": (".nodes.cli.status", "status", "Show the nodes, partitions and queues."),
        "top": (".nodes.cli.top", "top", "Show live per-second rates of each node."),
    },
    "Deploy and administer": {
        "init": (".nodes.cli.keys", "init", "Create the keys and settings of a secure cluster."),
        "config": (".nodes.cli.config", "config", "Check a node's settings."),
        "node": (".nodes.cli.commands", "node", "Run one node in this process."),
        "member": (".nodes.cli.member_check", "member", "List, add and remove nodes."),
        "leader": (".nodes.cli.members", "leader", "Transfer leadership."),
        "plugin": (".nodes.cli.plugin", "plugin", "Enable or remove a plugin."),
        "upgrade": (".nodes.cli.upgrade", "upgrade", "Finish an upgrade of the nodes."),
        "user": (".nodes.cli.users", "user", "Add, change and remove users."),
        "keys": (".nodes.cli.keys", "keys", "Rotate the cluster key or the admin key."),
    },
    "Back up and repair": {
        "snapshot": (".nodes.cli.snapshot", "snapshot", "Save, verify and restore backups."),
        "wal": (".nodes.cli.verify", "wal", "Verify a node's write-ahead log."),
        "recover": (
            ".nodes.cli.recover",
            "recover",
            "Rebuild a cluster from surviving directories.",
        ),
    },
    "Measure and test": {
        "bench": (".bench.commands", "bench", "Run benchmarks."),
        "chaos": (
            ".bench.verification.chaos.command",
            "chaos",
            "Inject faults into real nodes and check the results.",
        ),
        "simulate": (
            ".bench.verification.simulation.command",
            "command",
            "Run seeded simulations with crashes and partitions.",
        ),
    },
}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}


SYNONYMS = {"help": "--help", "version": "--version", "start": "up", "stop": "down"}


def _suggestion(typed: str) -> str:
    from difflib import get_close_matches

    typed = typed.lower()
    matches = [SYNONYMS[typed]] if typed in SYNONYMS else get_close_matches(typed, COMMANDS, n=1)
    return f" Did you mean {matches[0]!r}?" if matches else ""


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
        from .clients.cli.common import add_keys_option

        add_keys_option(command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        is_unknown = not name.startswith("-") and self.get_command(ctx, name) is None
        # Click suggests only among the commands that are loaded.
        if is_unknown and not ctx.resilient_parsing:
            ctx.fail(f"No such command {name!r}.{_suggestion(name)}")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        from .clients.cli.common import Denied
        from .clients.cli.streams import escape_output
        from .clients.errors import PermissionDenied

        escape_output()
        try:
            return super().invoke(ctx)
        except PermissionDenied as error:
            raise Denied(str(error)) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for title, section in SECTIONS.items():
            rows = [(name.ljust(width), text) for name, (_, _, text) in section.items()]
            with formatter.section(title):
                formatter.write_dl(rows)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="coterie")
def cli() -> None:
    """Locks, queues and a cache, replicated by Raft over a few ZeroMQ nodes.

    A client finds its cluster in COTERIE_ENDPOINTS, and its key file in COTERIE_KEYS. The default
    is tcp://127.0.0.1:7001, with the other nodes of the `coterie up` that runs there.
    """


def _terminated(number: int, frame: object) -> None:
    """Turn SIGTERM into SystemExit so that commands clean up."""
    sys.exit(128 + number)


def _survive_hangups(command: str) -> None:
    """Protect a command that runs nodes from SIGHUP, before its slow imports."""
    if command in ("node", "up", "demo", "bench", "chaos"):
        from .nodes import hangups

        if command == "node":
            hangups.hold_back()
        else:
            hangups.ignore_while_terminal_lasts()


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line; exits 64 on wrong usage, 130 on Ctrl-C."""
    if arguments is None and len(sys.argv) > 1:  # Otherwise the process is another program's.
        _survive_hangups(sys.argv[1])
        # The interpreter's last garbage collections would take a quarter of a short command's time.
        atexit.register(gc.freeze)
        if sys.argv[1] in COMMANDS and COMMANDS[sys.argv[1]][0].startswith(".clients."):
            gc.set_threshold(YOUNG_OBJECTS)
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
