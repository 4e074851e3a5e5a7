"""The client's command `cache`.

The law: a value goes in and out as it is, byte by byte. What a script must tell apart has an exit
code of its own: 1, there is no such key, or it has another version.
"""

from __future__ import annotations

import json
import sys
import time
from typing import TYPE_CHECKING, Any

import click

from .locks import Failed, connected, standard_input, table, told

if TYPE_CHECKING:
    from ..cache.cache import Cache

TRACE_S = 0.05
"""Between two looks at a line."""


class Missing(Failed):
    exit_code = 1


@click.group()
def cache() -> None:
    """Get, set and trace values of a cache that all nodes share."""


@cache.command()
@click.argument("name")
@click.argument("key")
@click.option("--json", "as_json", is_flag=True, help="With version and state, as JSON.")
def get(name: str, key: str, as_json: bool) -> None:
    """Print the value of KEY in the cache NAME. Exits 1 if there is none."""
    with connected() as client:
        try:
            entry = client.cache(name).get_with_meta(key)
        except KeyError:
            raise Missing(f"no {key!r} in {name!r}") from None
        if as_json:
            shown = entry._asdict()
            shown = {**told("value", shown.pop("value")), **shown}
            click.echo(json.dumps(shown, ensure_ascii=False))
            return
        sys.stdout.buffer.write(entry.value)
        if sys.stdout.isatty():
            sys.stdout.buffer.write(b"\n")
        sys.stdout.flush()


@cache.command()
@click.argument("name")
@click.argument("key")
@click.argument("value")
@click.option("--ttl", type=float, metavar="S", help="Gone by itself after S seconds.")
@click.option("--if-version", type=click.IntRange(min=0), help="Only if it has this version.")
def set(name: str, key: str, value: str, ttl: float | None, if_version: int | None) -> None:
    """Write VALUE (`-`: standard input) under KEY; prints its version. Exits 1 if it has another
    version than asked for (0: is absent)."""
    if ttl is not None and if_version is not None:
        raise click.UsageError("give --ttl or --if-version; `cache` has no write that takes both")
    data = standard_input().read() if value == "-" else value.encode("utf-8", "surrogateescape")
    with connected() as client:
        found = client.cache(name)
        if if_version is None:
            click.echo(found.set(key, data, ttl=ttl))
            return
        version = found.cas(key, data, if_version)
        if version is None:
            raise Missing(f"{key!r} has another version than {if_version}; nothing was written")
        click.echo(version)


@cache.command()
@click.argument("name")
@click.argument("keys", nargs=-1, required=True)
def delete(name: str, keys: tuple[str, ...]) -> None:
    """Remove KEYS; prints how many there were. Exits 1 if there was none of them."""
    with connected() as client:
        count = client.cache(name).delete_many(keys)
    click.echo(count)
    if not count:
        raise Missing(f"none of these keys is in {name!r}")


@cache.command()
@click.argument("name")
@click.option("--json", "as_json", is_flag=True, help="All that the nodes say.")
def stats(name: str, as_json: bool) -> None:
    """Show the keys of the cache NAME, and how the nodes' own caches do (for all caches)."""
    with connected() as client:
        found = client.cache(name).stats()
    if as_json:
        click.echo(json.dumps(found, indent=2))
        return
    click.echo(f"{found['keys']} keys, {found['bytes']} bytes\n")
    rows = [_row(node, said["cacher"], said["homes"]) for node, said in found["nodes"].items()]
    columns = ("NODE", "HITS", "MISSES", "RATE", "M", "E", "S", "HOMES", "WRITES", "WAIT P99")
    table(columns, rows)


def _row(node: str, cacher: dict[str, Any], homes: dict[str, Any]) -> tuple[str, ...]:
    misses = sum(cacher["misses"].values())
    lines = cacher["lines"]
    return (
        node,
        *map(str, (cacher["hits"], misses, f"{cacher['hit_rate']:.1%}")),
        *(str(lines[letter]) for letter in "MES"),
        *map(str, (len(homes["groups"]), homes["writes"])),
        f"{homes['write_wait_ms_p99']:.1f} ms",
    )


@cache.command()
@click.argument("name")
@click.argument("key")
@click.option("--seconds", type=float, default=0.0, metavar="S", help="End after S [until Ctrl-C].")
@click.option("--json", "as_json", is_flag=True, help="One JSON object for each change.")
def trace(name: str, key: str, seconds: float, as_json: bool) -> None:
    """Draw the MESI state of KEY at all nodes and near caches, a line for each change.

    Near caches are drawn as the key's home knows them: a line that one has pushed out to make room
    may still be shown.
    """
    began = time.monotonic()
    with connected() as client:
        tracer = Tracer(client.cache(name), key, as_json)
        while not seconds or time.monotonic() < began + seconds:
            tracer.look(time.monotonic() - began)
            time.sleep(TRACE_S)


class Tracer:
    """What was last seen of one line. A near cache is told by the directory of the line's home."""

    def __init__(self, cache: Cache, key: str, as_json: bool) -> None:
        self._cache = cache
        self._key = key
        self._as_json = as_json
        self._seen: dict[str, str] = {}
        self._columns: list[str] = []

    def look(self, at_s: float) -> None:
        """Print a line if anything has changed."""
        states, home = self._cache._states(self._key)
        writing = bool(home.get("writing"))
        near = [holder for holder in home.get("holders", ()) if holder.isdigit()]
        for holder in near:
            sole = len(home["holders"]) == 1
            states[f"near {int(holder) & 0xFFFF:04x}"] = "E" if sole else "S"
        if writing and home["node"] in states:
            states[home["node"]] = "M"
        if states == self._seen:
            return
        self._seen = states
        if self._as_json:
            told = {"at_s": round(at_s, 3), "home": home.get("node"), "states": states}
            click.echo(json.dumps(told))
            return
        self._draw(at_s, states, home.get("node", "?"))

    def _draw(self, at_s: float, states: dict[str, str], home: str) -> None:
        columns = list(dict.fromkeys([*self._columns, *states]))
        if columns != self._columns:
            self._columns = columns
            click.echo("      s  " + "  ".join(f"{name:>9}" for name in columns) + "  home")
        cells = "  ".join(f"{states.get(name, 'I'):>9}" for name in columns)
        click.echo(f"{at_s:7.2f}  {cells}  {home}")
