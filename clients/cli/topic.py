"""The `topic` commands."""

from __future__ import annotations

import itertools
import time

import click

from ..errors import Empty
from .common import (
    NotInTime,
    bytes_field,
    connected,
    echo_bytes,
    echo_json,
    endpoints_option,
    json_option,
    timeout_option,
)
from .queue import check_bodies, read_bodies
from .values import Count


@click.group()
def topic() -> None:
    """Publish messages, and subscribe to them.

    A topic stores nothing: a message reaches those who subscribe at the time.
    """


@topic.command()
@endpoints_option
@click.argument("name")
@click.argument("body", nargs=-1, required=True)
@click.option("--lines", is_flag=True, help="With a BODY of -, each line is a message.")
def publish(name: str, body: tuple[str, ...], lines: bool) -> None:
    """Publish each BODY to the topic NAME and print the number of subscribing clients.

    A BODY of `-` reads standard input.
    """
    check_bodies("topic publish", body, lines)
    bodies = read_bodies(body, lines)
    with connected() as client:
        target = client.topic(name)
        for data in bodies:
            if data is not None:
                click.echo(target.publish(data))


@topic.command()
@endpoints_option
@click.argument("name")
@timeout_option
@click.option("-n", "--count", type=Count(min=1), help="Exit after this many messages.")
@json_option("Print one JSON object per line.")
def subscribe(name: str, timeout: float | None, count: int | None, as_json: bool) -> None:
    """Print the messages of the topic NAME, one per line, until interrupted.

    Standard error says when the subscription is active. If messages may have been missed, the next
    one comes with a warning there, or with `missed` set if you use --json.
    """
    until = None if timeout is None else time.monotonic() + timeout
    with connected() as client, client.topic(name).subscribe() as messages:
        click.echo(f"subscribed to {name!r}", err=True)
        for _ in itertools.count() if count is None else range(count):
            left = None if until is None else until - time.monotonic()
            try:
                if left is not None and left <= 0:
                    raise Empty
                message = messages.get(timeout=left)
            except Empty:
                raise NotInTime(f"the timeout of {timeout:g} s has passed") from None
            if as_json:
                echo_json({**bytes_field("body", message.body), "missed": message.missed})
                continue
            if message.missed:
                click.echo("warning: messages may have been missed", err=True)
            echo_bytes(message.body, newline=True)
