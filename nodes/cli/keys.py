"""`coterie init` and `coterie keys`. They work on files and contact no node."""

from __future__ import annotations

import dataclasses
import json
import shlex
import shutil
import tempfile
from pathlib import Path

import click

from ...bus.security.keys import KeyFileError
from ...clients.cli.common import Failed
from ...clients.config import key_files, parsing
from ..admin import rotation
from ..admin.diagnosis.zones import layout_problems
from ..config.addresses import Peer, parse_name, parse_peers, peer_address
from ..files import replace_file, sync_directory
from ..server.risks import SAFE_PEERS_MIN
from .common import checking

ADMIN_KEY, NODE_KEY, CONFIG = "admin.key", "node.key", "coterie.toml"
BOOTSTRAP_FILE = "bootstrap.once"


@click.command()
@click.option("--peers", required=True, help="All nodes: NAME=HOST:PORT[:PEERS[:PUB]],…")
@click.option(
    "--out", type=parsing.path, default="cluster", help="New or empty directory [cluster]."
)
@click.option("--zones", default="", help="The zone of every node: NAME=ZONE,…")
def init(peers: str, out: Path, zones: str) -> None:
    """Create the keys of a new cluster, and a folder with the key and settings of each node."""
    with checking("--peers"):
        nodes = parse_peers(peers)
    with checking("--zones"):
        zone_of = _parse_zones(zones, [node.name for node in nodes])
    try:
        out.mkdir(mode=0o700, parents=True, exist_ok=True)
        if any(out.iterdir()):
            raise Failed(f"{out} is not empty, and keys are never overwritten; give another --out")
        staging = Path(tempfile.mkdtemp(dir=out))
        try:
            _write_cluster(staging, nodes, zone_of)
            for entry in list(staging.iterdir()):
                entry.rename(out / entry.name)
        finally:
            shutil.rmtree(staging)
        sync_directory(out)
    except OSError as error:
        raise Failed(f"--out: cannot write to {out}: {error.strerror}") from None
    except KeyFileError as error:
        raise Failed(str(error)) from None
    click.echo("Copy each node's folder to its host, and start it there:")
    for node in nodes:
        click.echo(f"  coterie node --config {shlex.quote(str(out / node.name / CONFIG))}")
    click.echo("Then create a key for each application:")
    click.echo(
        f"  COTERIE_KEYS={shlex.quote(str(out / ADMIN_KEY))} "
        "coterie user add web --allow 'queue:jobs*:write' --out web.key"
    )
    click.echo(f"Keep {out} private and backed up: each key in it controls the cluster.")
    _mention_bootstrap_files(out)
    for problem in layout_problems(zone_of):
        click.echo(f"warning: {problem}", err=True)


def _parse_zones(text: str, names: list[str]) -> dict[str, str]:
    zones: dict[str, str] = {}
    for item in parsing.items("=".join(side.strip() for side in text.split("="))):
        name, equals, zone = item.partition("=")
        if not equals or name not in names:
            raise ValueError(f"{item!r} is not NAME=ZONE for one of {', '.join(names)}")
        if name in zones:
            raise ValueError(f"{name} is given twice")
        zones[name] = parse_name(zone)
    if zones and (missing := [name for name in names if name not in zones]):
        raise ValueError(f"every node needs a zone; add one for {', '.join(missing)}")
    return zones


def _mention_bootstrap_files(directory: Path) -> None:
    for file in sorted(directory.glob(f"*/{BOOTSTRAP_FILE}")):
        click.echo(f"{file} asks for a new cluster. Once that runs, keep no copy of it.", err=True)


def _write_cluster(directory: Path, nodes: tuple[Peer, ...], zones: dict[str, str]) -> None:
    node_keys, admin = key_files.new_cluster()
    endpoints = tuple(node.client_endpoint for node in nodes)
    key_files.save(directory / ADMIN_KEY, dataclasses.replace(admin, endpoints=endpoints))
    peers = ",".join(f"{node.name}={peer_address(*node[1:])}" for node in nodes)
    for node in nodes:
        folder = directory / node.name
        folder.mkdir(mode=0o700)
        own = dataclasses.replace(node_keys.for_node(node.name), endpoints=endpoints)
        key_files.save(folder / NODE_KEY, own)
        settings = {
            "name": node.name,
            "peers": peers,
            "keys": NODE_KEY,
            "data": "data",
        }
        if zones:
            settings["zone"] = zones[node.name]
        if len(nodes) < SAFE_PEERS_MIN:
            settings["bootstrap_file"] = BOOTSTRAP_FILE
            replace_file(folder / BOOTSTRAP_FILE, "Lets this node create a cluster, once.\n")
        lines = ["# See 'coterie node --help'. Paths are relative to this file.\n"]
        lines += [f"{name} = {json.dumps(value)}\n" for name, value in settings.items()]
        replace_file(folder / CONFIG, "".join(lines))


@click.group()
def keys() -> None:
    """Create a node's key, and rotate the cluster key and the initial admin's key."""


@keys.command()
@click.argument("name", metavar="NODE")
@click.argument("directory", type=parsing.path)
def add(name: str, directory: Path) -> None:
    """Give NODE a key of its own in DIRECTORY/NODE/node.key, and print its public key.

    DIRECTORY is the one written by `coterie init`. Give the public key of a new node to `coterie
    member add`. If NODE is already a member and has only the shared cluster key, just copy the new
    file to it.
    """
    with checking():
        target = directory / parse_name(name) / NODE_KEY
        exists = target.exists()
        sources = [target] if exists else _node_files(directory)
        if not sources:
            raise ValueError(f"{directory} has no {NODE_KEY}; name the directory of 'coterie init'")
        shared = key_files.load(sources[0])
        if not shared.is_cluster_key(shared.public):
            raise ValueError(f"{sources[0]} is a client's key; move it away")
        if exists and shared.own_secret:
            # Using it again would also let the files of a removed node in.
            raise Failed(
                f"{target} already has a key, whose public key is {shared.own_public}; "
                f"if {name} was removed, delete that folder first"
            )
        try:
            target.parent.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise Failed(f"cannot write to {directory}: {error.strerror}") from None
        own = shared.for_node(name)
        key_files.save(target, own, replace=exists)
    click.echo(f"wrote {target}; copy it to {name}", err=True)
    _mention_bootstrap_files(directory)
    click.echo(own.own_public)


def _node_files(directory: Path) -> list[Path]:
    return sorted([*directory.glob(NODE_KEY), *directory.glob(f"*/{NODE_KEY}")])


@keys.command()
@click.argument("step", type=click.Choice(list(rotation.NEXT_ACTION), case_sensitive=False))
@click.argument("paths", nargs=-1, required=True, type=parsing.path)
@click.option("--admin", is_flag=True, help="Rotate admin.key in place of the cluster key.")
def rotate(step: str, paths: tuple[Path, ...], admin: bool) -> None:
    """Take the next step of a key rotation: prepare, then switch, then finish.

    PATHS are the directory written by `coterie init` and the users' key files. After each step,
    copy the changed files to where they are used; nodes and clients reload them. Until you take the
    next step, you can repeat a step, for instance with a file that was left out.
    """
    found = [
        file
        for path in paths
        for file in ([*path.glob(ADMIN_KEY), *_node_files(path)] if path.is_dir() else [path])
    ]
    with checking():
        before = {file: key_files.load(file) for file in found}
        for file, after in rotation.rotate(step, before, admin=admin).items():
            if after != before[file]:
                key_files.save(file, after, replace=True)
                click.echo(f"changed {file}")
    click.echo(rotation.NEXT_ACTION[step] + (" --admin" if admin and step != "finish" else ""))
