"""The client's command `queue`.

The law: a message is acked only when its body was written out, and what comes in is put before its
id is told. What a script must tell apart has an exit code of its own: 75, nothing came in time or
nothing more fits.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from ..errors import Empty, Full
from .locks import Failed, NoQuorum, NotInTime, connected, standard_input, table, told

if TYPE_CHECKING:
    from ..queues.message import Message
    from ..queues.queue import Queue
    from ..queues.views import PeekedMessage
    from ..sync import Client

BATCH = 256
READ_BYTES = 1 << 16
SHOWN = 60
"""Characters of a body in a table."""


@contextmanager
def opened(name: str) -> Iterator[Queue]:
    """A queue of the cluster in COTERIE_ENDPOINTS."""
    with connected() as client, _in_time(client):
        yield client.queue(name)


@contextmanager
def _in_time(client: Client) -> Iterator[None]:
    try:
        yield
    except (Full, Empty) as error:
        if client._driver.leader is None:
            raise NoQuorum("no node that leads was found; try 'coterie status'") from error
        raise NotInTime(str(error)) from error


@click.group()
def queue() -> None:
    """Put messages into queues, get them, look at them.

    A queue is made by whoever puts or gets first.
    """


@queue.command()
@click.argument("name")
@click.argument("body", nargs=-1, required=True)
@click.option("--lines", is_flag=True, help="Each line of standard input is a message.")
@click.option("--delay", type=float, default=0.0, metavar="S", help="To be got after S seconds.")
@click.option("--ttl", type=float, metavar="S", help="Dropped after S seconds.")
@click.option("--priority", type=int, default=0, help="-128 to 127, higher first.")
@click.option("--group", help="Messages of one group are got in order, one at a time.")
@click.option("--dedup-id", help="Put twice within five minutes it is put once.")
@click.option("--header", "headers", multiple=True, metavar="NAME=VALUE", help="May be repeated.")
def put(
    name: str,
    body: tuple[str, ...],
    lines: bool,
    headers: tuple[str, ...],
    **options: Any,
) -> None:
    """Put each BODY into the queue NAME; prints their ids. `-` is standard input.

    Exits 75 when the queue is full.
    """
    if options["dedup_id"] and (lines or len(body) > 1):
        raise click.UsageError("--dedup-id names one message: put each by itself")
    options["headers"] = dict(_header(text) for text in headers) or None
    bodies = _bodies(body, lines)
    with opened(name) as found:
        for batch in _batches(bodies):
            ids = (
                found.put_many(batch, **options)
                if len(batch) > 1
                else [found.put(one, **options) for one in batch]
            )
            click.echo("\n".join(ids))
            sys.stdout.flush()


@queue.command()
@click.argument("name")
@click.option("--timeout", type=float, metavar="S", help="Give up after S seconds: exit 75.")
@click.option("-n", "--count", type=click.IntRange(min=1), default=1, help="So many messages.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object a line.")
def get(name: str, timeout: float | None, count: int, as_json: bool) -> None:
    """Get the next message of the queue NAME, print its body, and ack it.

    With -n, each body has a line. Exits 75 when none came in time, also when some did.
    """
    if timeout is not None and not (timeout >= 0 and math.isfinite(timeout)):
        raise click.UsageError("--timeout is a number of seconds from 0")
    if sys.__stdout__ is None:
        raise Failed("standard output is closed: no message was taken")
    until = None if timeout is None else time.monotonic() + timeout
    with opened(name) as found:
        for _ in range(count):
            left = None if until is None else max(0.0, until - time.monotonic())
            with found.get(timeout=left) as message:
                if as_json:
                    click.echo(json.dumps(_plain(message), ensure_ascii=False))
                else:
                    sys.stdout.buffer.write(message.body)
                    if count > 1 or sys.stdout.isatty():
                        sys.stdout.buffer.write(b"\n")
                sys.stdout.flush()


@queue.command()
@click.argument("name")
@click.option("-n", "--count", type=click.IntRange(min=1), default=10, help="So many messages.")
@click.option("--dead", is_flag=True, help="The dead letters, and why they are.")
@click.option("--json", "as_json", is_flag=True, help="One JSON list.")
def peek(name: str, count: int, dead: bool, as_json: bool) -> None:
    """The next messages of the queue NAME, without taking them."""
    with opened(name) as found:
        seen = found.dead_letters(count) if dead else found.peek(count)
    if as_json:
        click.echo(json.dumps([_plain(message) for message in seen], ensure_ascii=False))
        return
    rows = [
        (message.id, str(message.deliveries), _age(message), message.reason, _shown(message.body))
        for message in seen
    ]
    if dead:
        table(("ID", "DELIVERIES", "AGE", "REASON", "BODY"), rows)
    else:
        table(("ID", "DELIVERIES", "AGE", "BODY"), [(*row[:3], row[4]) for row in rows])


@queue.command()
@click.argument("name")
@click.option("--json", "as_json", is_flag=True, help="One JSON object.")
def stats(name: str, as_json: bool) -> None:
    """How the queue NAME stands. Exits 1 if there is none."""
    with connected() as client:
        shown = client.queue(name).stats()
        if not shown["put"] and not any(found["name"] == name for found in client.queues()):
            raise Failed(f"there is no queue {name!r}; 'coterie queue ls' tells what there is")
    if as_json:
        click.echo(json.dumps(shown, ensure_ascii=False))
        return
    settings = shown.pop("settings")
    for key, value in {**shown, **settings}.items():
        if value is None or isinstance(value, bool):
            value = "yes" if value else "-" if value is None else "no"
        if isinstance(value, float):
            value = f"{value:.3f}".rstrip("0").rstrip(".")
        click.echo(f"{key:15} {value}")


@queue.command()
@click.argument("name")
def purge(name: str) -> None:
    """Drop what is ready or delayed in the queue NAME; prints how many that were."""
    with opened(name) as found:
        click.echo(str(found.purge()))


@queue.command()
@click.argument("name")
@click.argument("ids", nargs=-1)
def redrive(name: str, ids: tuple[str, ...]) -> None:
    """Make dead letters of the queue NAME ready again: those with these IDS, or all; prints how
    many that were."""
    with opened(name) as found:
        click.echo(str(found.redrive(list(ids) or None)))


@queue.command()
@click.option("--json", "as_json", is_flag=True, help="One JSON list.")
def ls(as_json: bool) -> None:
    """The queues of the cluster, and where they are: the partition, the node that leads it, and
    those that hold it."""
    with connected() as client:
        found = placed(client)
    if as_json:
        click.echo(json.dumps(found, ensure_ascii=False))
    else:
        show(found)


def show(found: Sequence[Mapping[str, Any]]) -> None:
    """Where queues are, and how they stand, as a table."""
    rows = [
        (
            one["name"] + (" (paused)" if one["paused"] else ""),
            str(one["partition"]),
            one["primary"] or "nobody",
            " ".join(one["replicas"]) or "-",
            *(str(one[key]) for key in ("ready", "delayed", "leased", "dead")),
        )
        for one in found
    ]
    head = ("QUEUE", "PARTITION", "PRIMARY", "REPLICAS", "READY", "DELAYED", "LEASED", "DEAD")
    table(head, rows)


def placed(client: Client) -> list[dict[str, Any]]:
    """The queues of a cluster, each with the nodes that hold it."""
    found = client.queues()
    holders = client._replicas()
    return [{**one, "replicas": holders.get(one["partition"], [])} for one in found]


def _bodies(given: Sequence[str], lines: bool) -> Iterator[bytes | None]:
    """None: the next one may be long in coming."""
    for body in given:
        if body != "-":
            yield body.encode("utf-8", "surrogateescape")
        elif lines:
            yield from _lines()
        else:
            yield standard_input().read()


def _lines() -> Iterator[bytes | None]:
    """The lines of standard input, and None after those that came at once."""
    begun: list[bytes] = []
    descriptor = standard_input().fileno()
    while chunk := os.read(descriptor, READ_BYTES):
        first, *more = chunk.split(b"\n")
        begun.append(first)
        if more:
            for line in (b"".join(begun), *more[:-1]):
                yield line.rstrip(b"\r")
            begun = more[-1:]
            yield None
    if any(begun):
        yield b"".join(begun).rstrip(b"\r")


def _batches(bodies: Iterable[bytes | None]) -> Iterator[list[bytes]]:
    """As many as came at once, up to some; few bytes, so that they fit."""
    batch: list[bytes] = []
    size = 0
    for body in bodies:
        if batch and (body is None or len(batch) == BATCH or size + len(body) > 1_000_000):
            yield batch
            batch, size = [], 0
        if body is None:
            continue
        batch.append(body)
        size += len(body)
    if batch:
        yield batch


def _header(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise click.UsageError(f"--header is NAME=VALUE, not {text!r}")
    return name, value


def _plain(message: Message | PeekedMessage) -> dict[str, Any]:
    """Of JSON types. A body that is no text is told in base64."""
    shown: dict[str, Any] = {"id": message.id, **told("body", message.body)}
    shown["headers"] = message.headers
    shown["deliveries"] = message.deliveries
    shown["enqueued_at"] = message.enqueued_at
    for name in ("token", "priority", "group", "reason"):
        if getattr(message, name, None):
            shown[name] = getattr(message, name)
    return shown


def _age(message: PeekedMessage) -> str:
    return f"{max(0.0, time.time() - message.enqueued_at):.0f} s"


def _shown(body: bytes) -> str:
    text = body.decode(errors="replace")
    text = "".join(letter if letter.isprintable() else "\N{MIDDLE DOT}" for letter in text)
    return text if len(text) <= SHOWN else f"{text[: SHOWN - 1]}…"
