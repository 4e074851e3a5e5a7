"""What the `queue` commands share: opening a queue, a message's options, and showing messages."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from ..errors import Empty, Full, Unavailable
from .common import F, Failed, NoQuorum, NotInTime, WrongUsage, bytes_field, connected, table
from .values import Seconds, Time

if TYPE_CHECKING:
    from ..queues.message import Message
    from ..queues.queue import Queue
    from ..queues.tasks.envelopes import Task
    from ..queues.views import PeekedMessage

PREVIEW_CHARS = 60
"""Characters of a body in a table."""


@contextmanager
def opened(name: str) -> Iterator[Queue]:
    """Yield a queue, and map `Full` and `Empty` to exit codes."""
    with connected() as client:
        try:
            yield client.queue(name)
        except Unavailable:  # it may be an `Empty` too
            raise
        except Empty as error:
            raise NotInTime(str(error)) from error
        except Full as error:
            if client._driver.leader is None:
                raise NoQuorum(
                    client._driver.disk_full or "no leader was found; try 'coterie status'"
                ) from error
            raise NotInTime(str(error)) from error


@contextmanager
def existing(name: str, hint: str = "") -> Iterator[Queue]:
    """Yield a queue that exists, so that a mistyped name neither creates one nor looks empty."""
    with opened(name) as found:
        if found._get_stats() is None:
            raise no_queue(name, hint)
        yield found


def no_queue(name: str, hint: str = "") -> Failed:
    return Failed(f"there is no queue {name!r}; 'coterie queue ls' lists the queues{hint}")


at_option = click.option(
    "--at", type=Time(), help="In place of --delay, a local time such as '2030-05-01 09:00'."
)


def selection_options(command: F) -> F:
    """Add the options that select messages by their key or group."""
    key = click.option("--key", help="Select the messages that have this key.")
    return key(click.option("--group", help="Select the messages of this group.")(command))


def check_one_name(key: str | None, group: str | None) -> None:
    if key is not None and group is not None:
        raise WrongUsage("give either --key or --group")


def message_options(command: F) -> F:
    """Add the options that a put and a schedule give to their messages."""
    options = [
        click.option(
            "--ttl", type=Seconds(), metavar="S", help="Drop the message after S seconds."
        ),
        click.option("--priority", type=int, default=0, help="-128 to 127, higher first."),
        click.option("--group", help="Deliver this group's messages in order. Groups take turns."),
        click.option(
            "--header",
            "headers",
            multiple=True,
            metavar="NAME=VALUE",
            callback=lambda context, option, texts: dict(map(_header, texts)) or None,
            help="Add a header. May be repeated.",
        ),
    ]
    for option in reversed(options):
        command = option(command)
    return command


def _header(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise click.UsageError(f"--header must be NAME=VALUE, not {text!r}")
    return name, value


def to_json(message: Message | PeekedMessage) -> dict[str, Any]:
    """Convert a message to JSON types."""
    shown: dict[str, Any] = {"id": message.id, **bytes_field("body", message.body)}
    shown["headers"] = message.headers
    shown["deliveries"] = message.deliveries
    shown["enqueued_at"] = message.enqueued_at
    for name in ("token", "priority", "group", "reason", "state", "due_at", "key", "is_marked"):
        if getattr(message, name, None):
            shown[name] = getattr(message, name)
    if task := task_of(message):
        shown["task"] = task._asdict()
    if failure := getattr(message, "failure", None):
        shown["failure"] = failure._asdict()
    return shown


def task_of(message: Message | PeekedMessage) -> Task | None:
    from ..queues.tasks.envelopes import decode

    return decode(message.body, message.headers, message.enqueued_at, message.key)


def _age(message: PeekedMessage) -> str:
    return f"{max(0.0, time.time() - message.enqueued_at):.0f} s"


def preview(body: bytes) -> str:
    """Return the start of a task's call, or else of the body."""
    from ..queues.tasks.envelopes import decode

    text = task.call if (task := decode(body, {})) else body.decode(errors="replace")
    text = "".join(letter if letter.isprintable() else "\N{MIDDLE DOT}" for letter in text)
    return text if len(text) <= PREVIEW_CHARS else f"{text[: PREVIEW_CHARS - 1]}…"


def local_time(unix_time: float) -> str:
    return datetime.fromtimestamp(round(unix_time)).astimezone().isoformat(" ")


def echo_messages(
    messages: Sequence[PeekedMessage], *, dead: bool = False, shows_state: bool = False
) -> None:
    """Print a table. Due times, tasks, keys and failures get columns only if a message has one."""
    from .queue_report import failure_cells

    columns = {
        "ID": [one.id for one in messages],
        "DELIVERIES": [str(one.deliveries) for one in messages],
        "AGE": [_age(one) for one in messages],
    }
    if shows_state:
        columns["STATE"] = [one.state + ", marked" * one.is_marked for one in messages]
    if any(one.due_at for one in messages):
        columns["DUE"] = [local_time(one.due_at) if one.due_at else "-" for one in messages]
    tasks = list(map(task_of, messages))
    if any(tasks):
        columns["TASK"] = [task.id if task else "-" for task in tasks]
    keys = [(task or one).key for task, one in zip(tasks, messages, strict=True)]
    if any(keys):
        columns["KEY"] = [key or "-" for key in keys]
    if dead:
        columns["REASON"] = [one.reason for one in messages]
    columns["BODY"] = [preview(one.body) for one in messages]
    if any(one.failure for one in messages):
        when, worker, cause = map(list, zip(*map(failure_cells, messages), strict=True))
        columns |= {"FAILED": when, "WORKER": worker} | ({} if dead else {"CAUSE": cause})
    table(tuple(columns), list(zip(*columns.values(), strict=True)))


def echo_values(values: Mapping[str, Any]) -> None:
    for key, value in values.items():
        if value is None or isinstance(value, bool):
            value = "yes" if value else "-" if value is None else "no"
        if isinstance(value, float):
            value = f"{value:.3f}".rstrip("0").rstrip(".")
        click.echo(f"{key:15} {value}")
