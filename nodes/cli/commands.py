"""Commands that run nodes: node, up, down, kill, pause, resume and restart.

An invalid setting exits 64; an obstacle such as a busy port exits 1. Imports that a node does not
need are deferred, because its start-up time adds to every recovery.
"""

from __future__ import annotations

import functools
import os
import shlex
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn

import click

from ...clients.cli.common import WrongUsage
from ...clients.default_endpoints import announcing
from ...protocols.raft.settings import PARTITIONS
from ..config.configuration import SETTINGS, NodeConfiguration
from ..config.parsers import EMBEDDED
from ..config.sources import Sources
from ..local import layout
from ..local.layout import NodePlan, PlanDiffers
from .common import DATA, checking, data_option, port_option

FROM_VARIABLE = "env"


def _options() -> list[click.Parameter]:
    config = "TOML file. Its keys are these options, with underscores."
    settings = (
        click.Option(
            [each.flag],
            help=each.help,
            hidden=not each.help,
            # Not False, which makes the value optional: a bare --keys would mean no keys.
            is_flag=True if each.form == "switch" else None,
        )
        for each in SETTINGS.values()
    )
    return [click.Option(["--config"], help=config), *settings]


@click.command(params=_options())
def node(**flags: str | bool | None) -> NoReturn:
    """Run one node in this process, until SIGTERM or SIGINT.

    Nodes started with the same --peers bootstrap a cluster together. To add a node later, give it
    --name, --join and its own address (--bind or --advertise). In a cluster with keys, first run
    `coterie keys add` and `coterie member add`.

    Every option can also be set as COTERIE_<OPTION> in the environment, or in the --config file.
    A flag overrides the environment, which overrides the file.
    """
    from ..server.main import run

    sys.exit(run(configure(flags)[0]))


def configure(
    options: Mapping[str, str | bool | None], dry_run: bool = False
) -> tuple[NodeConfiguration, Sources]:
    """The settings for the options of `node`. Carries out `--join`, except in a dry run."""
    flags = {k: "yes" if v is True else v for k, v in options.items() if v is not False}
    with checking():
        sources = Sources(SETTINGS, os.environ, flags)
        if sources.join:
            from .members import joined_peers

            sources.flags["peers"] = joined_peers(sources, dry_run)
        return NodeConfiguration.from_sources(sources), sources


@click.command()
@click.option("--nodes", type=click.IntRange(1, 15), help="Number of nodes [3, or as saved].")
@data_option
@port_option
@click.option(
    "--http-port",
    type=click.IntRange(1, 65000),
    help="HTTP port of node1 [--port + 1000, or as saved].",
)
@click.option("--store", help="embedded, redis://…, or env to use COTERIE_STORE [embedded].")
@click.option("--durability", help=SETTINGS["durability"].help)
@click.option("--partitions", help=f"Partitions of a new cluster [{PARTITIONS}, or as saved].")
@click.option("--election-timeout", help=SETTINGS["election_timeout"].help)
@click.option("--heartbeat", help=SETTINGS["heartbeat"].help)
@click.option(
    "--one-leader", is_flag=True, help="Let node1 lead all that it can; faster on few cores."
)
@click.option("--detach", is_flag=True, help="Run in the background; stop with `down`.")
def up(
    nodes: int | None,
    data: Path,
    port: int | None,
    http_port: int | None,
    store: str | None,
    one_leader: bool,
    detach: bool,
    **settings: str | None,
) -> NoReturn:
    """Run a cluster of node processes on this machine, until Ctrl-C.

    The data stays in --data and is reused by the next run.
    """
    from ..local.launcher import environment

    store = _local_store(store)
    options = [
        word
        for key, value in settings.items()
        if value is not None
        for word in (SETTINGS[key].flag, value)
    ]
    # Not a flag: command lines are visible to all users, and the URL may hold a password.
    env = {"COTERIE_STORE": store}
    lock: layout.DirectoryLock | None = None
    try:
        plans = _plans(data, nodes, port, http_port)
        with checking():  # once here, before every node fails on an invalid setting
            flags = layout.node_flags(plans, 0, data)
            environ = environment(env)
            NodeConfiguration.from_options(environ, **flags, **settings, store=store, keys="")
        data.mkdir(parents=True, exist_ok=True)
        lock = layout.DirectoryLock(data)
        layout.check_ports(plans)
        if detach:
            lock.release()
            options += [] if http_port is None else ["--http-port", str(http_port)]
            options += ["--store", FROM_VARIABLE]
            options += ["--one-leader"] if one_leader else []
            sys.exit(_detach(data, plans, options, env))
        with announcing([plan.endpoint for plan in plans]):
            sys.exit(_serve(data, plans, options, env, one_leader))
    except PlanDiffers as error:
        raise WrongUsage(str(error)) from None
    except layout.DirectoryInUse as error:
        raise click.ClickException(f"{error}; stop it: coterie down --data {data}") from None
    except layout.PortInUse as error:
        text = "stop it, or use --http-port (for HTTP), or --port with a new --data"
        raise click.ClickException(f"{error}; {text}") from None
    except OSError as error:
        if lock is not None:  # the directory is not the cause
            raise
        raise click.ClickException(f"--data: {error}") from None
    finally:
        if lock is not None:
            lock.release()


def _local_store(flag: str | None) -> str:
    """The store of `up`. A shell may have the real cluster's settings, so it takes none unasked."""
    inherited = os.environ.get("COTERIE_STORE", "").strip()
    if os.environ.get("COTERIE_CONFIG", "").strip():
        raise WrongUsage("COTERIE_CONFIG: `up` reads no config file; unset it, or use `node`")
    if flag == FROM_VARIABLE:
        if not inherited:
            raise WrongUsage("--store env: COTERIE_STORE is not set")
        return inherited
    if flag is None and inherited not in ("", EMBEDDED):
        raise WrongUsage(
            "COTERIE_STORE is set; add --store env to use that Redis, or --store embedded"
        )
    return EMBEDDED if flag is None else flag


def _plans(
    data: Path, nodes: int | None, port: int | None, http_port: int | None
) -> list[NodePlan]:
    """The layout saved in the directory, or a new one from the flags."""
    found = layout.load_layout(data)
    if found is None:
        return layout.numbered(nodes, port, http_port)
    plans = [plan for plan in found if not plan.removed]
    if nodes is not None and nodes != len(plans):
        raise PlanDiffers(
            f"--nodes: {nodes}: {data} holds a cluster of {len(plans)}; leave --nodes out, and add "
            "nodes while it runs: coterie node --name NAME --join HOST:PORT --bind HOST:PORT"
        )
    if port is not None and port != plans[0].client:
        raise PlanDiffers(
            f"--port: {port}: the nodes of {data} start at port {plans[0].client}; "
            "leave --port out, or take another --data"
        )
    return layout.serving_http(plans, http_port) if http_port is not None else plans


def _serve(
    data: Path, plans: list[NodePlan], options: list[str], env: dict[str, str], one_leader: bool
) -> int:
    from ..local.live_view import live_view
    from ..local.supervisor import Supervisor

    if layout.load_layout(data) is None:
        layout.save_layout(data, plans)
    show = functools.partial(print, flush=True)
    cluster = Supervisor(data, plans, options, show, env, one_leader)
    try:
        leader = cluster.await_ready()
        if leader is None and not cluster.leaving:
            click.echo("no leader was elected; the nodes logged:", err=True)
            for index in range(len(plans)):
                click.echo("  " + cluster.launch.report(index), err=True)
            return 1
        if leader is not None:
            click.echo(_banner(data, plans, leader.node, leader.term))
            members = {member.node for member in leader.members}
            if non_members := [plan for plan in plans if plan.name not in members]:
                click.echo(_no_members(non_members), err=True)
            with live_view([plan.endpoint for plan in plans]) as tick:
                cluster.serve(tick)
        click.echo("stopping the nodes …")
    finally:
        cluster.close()
    click.echo(f"all nodes have stopped; the data stays in {data}")
    return 0


def _no_members(non_members: list[NodePlan]) -> str:
    """The warning for a directory that a single node bootstrapped alone."""
    lines = [
        f"{', '.join(plan.name for plan in non_members)} are running but are not members of "
        "this directory's cluster, and store nothing. Add them:"
    ]
    lines += [f"  coterie member add {plan.name} {plan.host}:{plan.client}" for plan in non_members]
    return "\n".join(lines)


def _data_flag(data: Path) -> str:
    return "" if data == Path(DATA) else f" --data {shlex.quote(str(data))}"


def _banner(data: Path, plans: list[NodePlan], leader: str, term: int) -> str:
    endpoints = ",".join(plan.endpoint for plan in plans)
    given = _data_flag(data)
    lines = [f"{len(plans)} nodes serve from {data}; {leader} leads (term {term})", ""]
    for plan in plans:
        http = f"  {plan.http_url}" if plan.http else ""
        lines.append(
            f"  {plan.name}  {plan.endpoint}{http}  (peers {plan.peer}, PUB {plan.publish})"
        )
    lines += [f"\nDashboard: {plan.http_url}/" for plan in plans[:1] if plan.http]
    lines += [
        "",
        "In another terminal:",
        "",
        f"  export COTERIE_ENDPOINTS={endpoints}",
        "  coterie status",
        "  coterie top",
        "  coterie lock demo -- sh -c 'echo token $COTERIE_LOCK_TOKEN; sleep 5'",
        f"  coterie kill {leader}{given}",
        f"  coterie restart {leader}{given}",
        *(f"  curl {plan.http_url}/health" for plan in plans[:1] if plan.http),
        "",
        "In Python:",
        "",
        "  import coterie",
        f'  with coterie.Client("{endpoints}") as c:',
        '      with c.lock("orders/42") as grant:',
        "          print(grant.token)",
        "",
        f"Ctrl-C (or: coterie down{given}) stops the nodes; the data stays.",
    ]
    return "\n".join(lines)


def _detach(data: Path, plans: list[NodePlan], options: list[str], env: dict[str, str]) -> int:
    """Run the same command in a session of its own, and wait until it serves."""
    import signal
    import subprocess
    import time

    from ..local.launcher import environment
    from ..local.supervisor import START_WAIT_S, STARTING, NoCluster, read_state
    from ..start_progress import STALL_S

    log = data / "up.log"
    arguments = [sys.executable, "-P", "-m", __package__.partition(".")[0], "up"]
    arguments += ["--data", str(data), "--nodes", str(len(plans))]
    arguments += ["--port", str(plans[0].client), *options]
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # inherited, as with nohup
    with open(log, "wb") as output:
        process = subprocess.Popen(
            arguments,
            env=environment(env),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    patience_s = STALL_S + START_WAIT_S + 10  # let the child report its own timeout
    deadline, shown, serves = time.monotonic() + patience_s, 0, False

    def read_log() -> str:
        """Pass new progress on, and return the other lines."""
        nonlocal deadline, shown
        lines = log.read_text(encoding="utf-8").splitlines(keepends=True)
        steps = [line for line in lines if line.startswith(STARTING) and line.endswith("\n")]
        for line in steps[shown:]:
            click.echo(line, nl=False, err=True)
            deadline, shown = time.monotonic() + patience_s, shown + 1
        return "".join(line for line in lines if not line.startswith(STARTING))

    try:
        while process.poll() is None and time.monotonic() < deadline:
            try:
                state, text = read_state(data), read_log()
                # The child becomes ready just before it prints its banner.
                if state["ready"] and state["pid"] == process.pid and text.endswith("\n"):
                    serves = True
                    # The child runs as if in the foreground, but Ctrl-C cannot reach it.
                    down = f"coterie down{_data_flag(data)}"
                    click.echo(text.replace(f"Ctrl-C (or: {down})", down), nl=False)
                    return 0
            except NoCluster:
                pass
            time.sleep(0.02)
    finally:
        if not serves and process.poll() is None:  # timed out or interrupted
            process.terminate()
            process.wait()
    click.echo(read_log(), nl=False, err=True)
    return process.returncode or 1


def _send_command(data: Path, verb: str, name: str = "-") -> str:
    from ..local.supervisor import NoCluster, Refused, request

    try:
        return request(data, verb, name)
    except (NoCluster, Refused) as error:
        raise click.ClickException(str(error)) from None


@click.command()
@data_option
def down(data: Path) -> None:
    """Stop a cluster started with `up`. Its data is kept."""
    click.echo(_send_command(data, "down"))


def _for_node(verb: str, text: str) -> Callable[..., Any]:
    @click.command(verb, help=text)
    @click.argument("name", metavar="NODE")
    @data_option
    def command(name: str, data: Path) -> None:
        click.echo(_send_command(data, verb, name))

    return command


kill = _for_node("kill", "Kill a node of a cluster started with `up` (SIGKILL).")
pause = _for_node("pause", "Suspend a node's process (SIGSTOP).")
resume = _for_node("resume", "Resume a paused node (SIGCONT).")
restart = _for_node("restart", "Restart a node with the same settings.")
