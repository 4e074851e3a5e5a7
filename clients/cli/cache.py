"""The `cache` commands. Values are read and written byte for byte."""

from __future__ import annotations

import json
import sys
import time
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from ..config.parsing import describe_bytes
from .common import (
    Failed,
    bytes_field,
    connected,
    echo_bytes,
    echo_json,
    endpoints_option,
    escaped,
    json_option,
    note,
    opened_cache,
    read_argument,
    table,
)
from .values import Count, Seconds

if TYPE_CHECKING:
    from ..cache.cache import Cache

TRACE_S = 0.05
"""Polling interval of `trace`."""

STATS_COLUMNS = (
    "NODE",
    "READS",
    "HIT RATE",
    "FETCHES",
    "M",
    "E",
    "S",
    "HOMES",
    "WRITES",
    "WAIT P99",
)


class Missing(Failed):
    exit_code = 1


@click.group()
def cache() -> None:
    """List caches, and read, write, watch and trace their entries."""


@cache.command()
@endpoints_option
@json_option("Print a JSON list.")
def ls(as_json: bool) -> None:
    """List caches with their mode and size. Caches in a Redis store are not listed."""
    with connected() as client:
        caches = client.caches()
        while caches and (page := client.caches(after=caches[-1].name)):
            caches += page
    if not caches:
        note("no caches to list; those in a Redis store are never listed")
    if as_json:
        echo_json([info._asdict() for info in caches])
        return
    rows = [
        (
            info.name,
            "durable" if info.durable else "volatile",
            str(info.keys),
            describe_bytes(info.memory_bytes),
            describe_bytes(info.max_bytes) if info.max_bytes else "-",
            str(info.evictions),
        )
        for info in caches
    ]
    table(("CACHE", "MODE", "KEYS", "MEMORY", "MAX BYTES", "EVICTIONS"), rows)


@cache.command()
@endpoints_option
@click.argument("name")
@click.argument("prefix", default="")
@json_option("Print one JSON string per line.")
def keys(name: str, prefix: str, as_json: bool) -> None:
    """Print the keys of the cache NAME that start with PREFIX, one per line and in no order."""
    with opened_cache(name) as found:
        is_empty = True
        for key in found.keys(prefix):
            is_empty = False
            if as_json:
                echo_json(key)
            else:
                click.echo(escaped(key))
    if is_empty and "*" in prefix:
        raise Failed(f"no key starts with {prefix!r}; PREFIX is not a pattern, so omit the '*'")
    if is_empty and not prefix:
        _note_empty(name)


@cache.command()
@endpoints_option
@click.argument("name")
def clear(name: str) -> None:
    """Delete all keys of the cache NAME and print their count. Its settings stay."""
    with opened_cache(name) as found:
        count = found.clear()
    click.echo(count)
    if not count:
        _note_empty(name)


@cache.command("delete-settings")
@endpoints_option
@click.argument("name")
def delete_settings(name: str) -> None:
    """Delete the settings of the cache NAME. A volatile cache also loses all its keys.

    First stop the programs that use the cache, because a running client does not store its settings
    again.
    """
    with opened_cache(name) as found:
        if not found.delete_settings():
            raise Failed(f"the cache {name!r} has no settings; 'coterie cache ls' lists the caches")


def _note_empty(name: str) -> None:
    """Point out a likely typo. It is no error, because a cache need not be created."""
    note(f"the cache {name!r} has no keys; 'coterie cache ls' lists the caches")


@cache.command()
@endpoints_option
@click.argument("name")
@click.argument("key")
@json_option("Print the value, version and state as JSON.")
def get(name: str, key: str, as_json: bool) -> None:
    """Print the value of KEY in the cache NAME. Exits 1 if it is absent."""
    with opened_cache(name) as found:
        try:
            entry = found.get_with_meta(key)
        except KeyError:
            raise Missing(f"no {key!r} in {name!r}") from None
        if as_json:
            shown = entry._asdict()
            shown = {**bytes_field("value", shown.pop("value")), **shown}
            echo_json(shown)
            return
        echo_bytes(entry.value)


@cache.command()
@endpoints_option
@click.argument("name")
@click.argument("key")
@click.option("-n", "--count", type=Count(min=1), help="Exit after this many values.")
@json_option("Print one JSON object per line.")
def watch(name: str, key: str, count: int | None, as_json: bool) -> None:
    """Print the value of KEY, and then its newest one after each change, until Ctrl-C.

    An absent key prints an empty line and a note, or a `value` of null with --json.
    """
    with opened_cache(name) as found:
        found.get(key)  # fails if there is no leader; the watch would wait
        for value in islice(found.watch(key), count):
            if as_json:
                echo_json({"value": None} if value is None else bytes_field("value", value))
            else:
                if value is None:
                    note(f"no {key!r} in {name!r}")
                echo_bytes(value or b"", newline=True)
            sys.stdout.flush()


@cache.command()
@endpoints_option
@click.argument("name")
@click.argument("key")
@click.argument("value")
@click.option("--ttl", type=Seconds(), metavar="S", help="Expire after S seconds.")
@click.option("--if-version", type=click.IntRange(min=0), help="Required version (0: absent).")
def set(name: str, key: str, value: str, ttl: float | None, if_version: int | None) -> None:
    """Store VALUE under KEY and print its version.

    A VALUE of `-` reads standard input. Exits 1 if --if-version does not match.
    With --if-version and no --ttl, the key keeps its expiry.
    """
    data = read_argument(value)
    with opened_cache(name) as found:
        if if_version is None:
            click.echo(found.set(key, data, ttl=ttl))
            return
        version = found.cas(key, data, if_version, ttl)
        if version is None:
            raise Missing(f"{key!r} does not have version {if_version}; nothing was written")
        click.echo(version)


@cache.command()
@endpoints_option
@click.argument("name")
@click.argument("cache_keys", metavar="KEYS...", nargs=-1, required=True)
def delete(name: str, cache_keys: tuple[str, ...]) -> None:
    """Delete KEYS and print how many existed. Exits 1 if none did."""
    with opened_cache(name) as found:
        count = found.delete_many(cache_keys)
    click.echo(count)
    if not count:
        raise Missing(f"none of these keys is in {name!r}")


@cache.command()
@endpoints_option
@click.argument("name")
@json_option("Print the full statistics as JSON.")
def stats(name: str, as_json: bool) -> None:
    """Show the size of the cache NAME and each node's reads of all caches.

    HIT RATE is the share of the reads that found a value. FETCHES are the reads that the node
    could not serve from its own memory.
    """
    with opened_cache(name) as found:
        shown = found.stats()
    if not shown["keys"]:
        _note_empty(name)
    if as_json:
        click.echo(json.dumps(shown, indent=2))
        return
    click.echo(
        f"{shown['keys']} key{'s' * (shown['keys'] != 1)}, {describe_bytes(shown['bytes'])}\n"
    )
    rows = [
        _row(node, status["cacher"], status["homes"]) for node, status in shown["nodes"].items()
    ]
    table(STATS_COLUMNS, rows)


def _row(node: str, cacher: dict[str, Any], homes: dict[str, Any]) -> tuple[str, ...]:
    fetches = sum(cacher["misses"].values())
    reads = cacher["hits"] + fetches
    with_value = cacher["reads_with_value"]
    lines = cacher["lines"]
    return (
        node,
        str(reads),
        f"{with_value / reads:.1%}" if reads else "-",
        str(fetches),
        *(str(lines[letter]) for letter in "MES"),
        *map(str, (len(homes["groups"]), homes["writes"])),
        f"{homes['write_wait_ms_p99']:.1f} ms",
    )


@cache.command()
@endpoints_option
@click.argument("name")
@click.argument("key")
@click.option(
    "--seconds",
    type=Seconds(),
    default=0.0,
    metavar="S",
    help="Stop after S seconds [default: run until Ctrl-C].",
)
@json_option("Print a JSON object for each change.")
def trace(name: str, key: str, seconds: float, as_json: bool) -> None:
    """Poll the MESI state of KEY in every node and near cache, and print the changes.

    A near cache is shown in the state that the key's home has granted it, even if it has since
    evicted its copy. The home reports at most 100 holders.
    """
    began = time.monotonic()
    with opened_cache(name) as found:
        tracer = Tracer(found, key, as_json)
        while not seconds or time.monotonic() < began + seconds:
            tracer.poll(time.monotonic() - began)
            time.sleep(TRACE_S)


class Tracer:
    """Prints the changes to one cache line."""

    def __init__(self, cache: Cache, key: str, as_json: bool) -> None:
        self._cache = cache
        self._key = key
        self._as_json = as_json
        self._seen: dict[str, str] = {}
        self._columns: list[str] = []

    def poll(self, at_s: float) -> None:
        """Print a line if anything has changed."""
        states, home = self._cache._states(self._key)
        writing = bool(home.get("writing"))
        for holder, state in home.get("holders", {}).items():
            if holder.isdigit():  # Nodes have reported their own states.
                states[f"near {int(holder) & 0xFFFF:04x}"] = state
        if writing and home["node"] in states:
            states[home["node"]] = "M"
        if states == self._seen:
            return
        self._seen = states
        if self._as_json:
            change = {"at_s": round(at_s, 3), "home": home.get("node"), "states": states}
            click.echo(json.dumps(change))
            return
        self._draw(at_s, states, home.get("node", "?"))

    def _draw(self, at_s: float, states: dict[str, str], home: str) -> None:
        columns = list(dict.fromkeys([*self._columns, *states]))
        if columns != self._columns:
            self._columns = columns
            click.echo("      s  " + "  ".join(f"{name:>9}" for name in columns) + "  home")
        cells = "  ".join(f"{states.get(name, 'I'):>9}" for name in columns)
        click.echo(f"{at_s:7.2f}  {cells}  {home}")
