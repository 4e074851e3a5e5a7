"""The `queue` commands.

A message is acknowledged only after its body is written out. An id is printed only after its
message is stored.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from ..config import parsing
from .common import (
    Failed,
    WrongUsage,
    connected,
    echo_bytes,
    echo_json,
    endpoints_option,
    json_option,
    read_argument,
    table,
    timeout_option,
)
from .jobs import JOB_COMMANDS
from .lines import input_lines
from .lost import lost
from .queue_common import (
    at_option,
    check_one_name,
    echo_messages,
    echo_values,
    existing,
    message_options,
    no_queue,
    opened,
    selection_options,
    to_json,
)
from .values import Count, Limit, Seconds

if TYPE_CHECKING:
    from ..sync import Client

BATCH = 256
FAILURES_SHOWN = 5


@click.group()
def queue() -> None:
    """Send, receive and inspect messages.

    A queue is created by its first put or get.
    """


for command in (lost, *JOB_COMMANDS):
    queue.add_command(command)


@queue.command()
@endpoints_option
@click.argument("name")
@click.argument("body", nargs=-1, required=True)
@click.option("--lines", is_flag=True, help="With a BODY of -, each line is a message.")
@click.option("--delay", type=Seconds(), default=0.0, metavar="S", help="Deliver after S seconds.")
@at_option
@message_options
@click.option("--dedup-id", help="Ignore repeats of this id for five minutes.")
@click.option("--key", help="Names the message, for --if-exists, find and cancel.")
@click.option(
    "--if-exists",
    type=click.Choice(["keep", "replace", "add", "raise"]),
    default="keep",
    help="If a message with the key waits: keep it, replace it, add this one, or exit 1.",
)
def put(name: str, body: tuple[str, ...], lines: bool, **options: Any) -> None:
    """Enqueue each BODY in the queue NAME and print the ids.

    A BODY of `-` reads standard input. Exits 75 if the queue is full.
    """
    for flag, label in (("--dedup-id", options["dedup_id"]), ("--key", options["key"])):
        if label and (lines or len(body) > 1):
            raise WrongUsage(f"{flag} names one message: put each by itself")
    check_bodies("queue put", body, lines)
    bodies = read_bodies(body, lines)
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
@endpoints_option
@click.argument("name")
@timeout_option
@click.option("-n", "--count", type=Count(min=1), default=1, help="Number of messages.")
@json_option("Print one JSON object per line.")
def get(name: str, timeout: float | None, count: int, as_json: bool) -> None:
    """Receive a message from the queue NAME, print its body and acknowledge it.

    If -n is above 1, a newline follows each body. Use --json for bodies that contain newlines.
    Exits 75 on timeout, even if some messages arrived.
    """
    if sys.__stdout__ is None:
        raise Failed("standard output is closed: no message was taken")
    until = None if timeout is None else time.monotonic() + timeout
    with opened(name) as found:
        for _ in range(count):
            left = None if until is None else max(0.0, until - time.monotonic())
            with found.get(timeout=left) as message:
                if as_json:
                    echo_json(to_json(message))
                else:
                    echo_bytes(message.body, newline=count > 1)


@queue.command()
@endpoints_option
@click.argument("name")
@click.option("-n", "--count", type=Count(min=1), default=10, help="Number of messages.")
@click.option("--dead", is_flag=True, help="Show dead letters and their reasons.")
@click.option("--retrying", is_flag=True, help="Show messages that failed and are not dead.")
@selection_options
@click.option("--after", metavar="ID", help="With --dead, --key or --group, continue after it.")
@json_option("Print a JSON list.")
def peek(name: str, count: int, dead: bool, retrying: bool, as_json: bool, **which: Any) -> None:
    """Show the next messages of the queue NAME without receiving them."""
    if dead and retrying:
        raise WrongUsage("give either --dead or --retrying")
    check_one_name(which["key"], which["group"])
    if which["after"] is not None and not (dead or which["key"] or which["group"]):
        raise WrongUsage("--after continues a listing; add --dead, --key or --group")
    with existing(name) as found:
        read = found.dead_letters if dead else found.retrying if retrying else found.peek
        seen = read(count, **which)
    if as_json:
        echo_json([to_json(message) for message in seen])
    else:
        echo_messages(seen, dead=dead, shows_state=retrying)


@queue.command()
@endpoints_option
@click.argument("name")
@click.option(
    "--interval",
    type=Seconds(0.1, 3600),
    default=1.0,
    metavar="S",
    help="Measure the rates for S seconds.",
)
@json_option("Print a JSON object.")
def why(name: str, interval: float, as_json: bool) -> None:
    """Say why the queue NAME grows, and show its rates, workers, longest jobs and failures."""
    from msgspec import to_builtins

    from ..queues.report import failed_messages, read_report
    from ..runtime.sync_api import blocking
    from .queue_report import echo_failures, echo_report

    with opened(name) as found:
        if (first := found._get_stats()) is None:
            raise no_queue(name)
        began = time.monotonic()
        time.sleep(interval)
        last, elapsed_s = found.stats(), time.monotonic() - began
        report = blocking(read_report)(found)
        retried = blocking(failed_messages)(found, FAILURES_SHOWN)
        dead = blocking(failed_messages)(found, FAILURES_SHOWN, dead=True)
    counts = {"in": last["put"] - first.put, "out": last["acked"] - first.acked}
    counts["failed"] = last["failed"] - first.failed
    rates = {key: max(0, count) / elapsed_s for key, count in counts.items()}
    if as_json:
        messages = {"retrying": list(map(to_json, retried)), "dead": list(map(to_json, dead))}
        echo_json({**to_builtins(report), "stats": last, "rates": rates, **messages})
        return
    echo_report(report, last, rates)
    echo_failures("Latest retries", retried)
    echo_failures("Oldest dead letters", dead)


@queue.command()
@endpoints_option
@click.argument("name")
@click.option("-n", "--count", type=Count(min=1), default=10, help="Number of groups.")
@click.option("--group", help="Show only this group.")
@json_option("Print a JSON list.")
def groups(name: str, count: int, group: str | None, as_json: bool) -> None:
    """List the groups of the queue NAME that have the most waiting jobs, and what limits each."""
    from .queue_report import echo_backlogs

    with existing(name) as found:
        largest = found.groups(count, group=group)
    if as_json:
        echo_json([one._asdict() for one in largest])
    else:
        echo_backlogs(largest)


@queue.command()
@endpoints_option
@click.argument("name")
@json_option("Print a JSON object.")
def stats(name: str, as_json: bool) -> None:
    """Show the counters and settings of the queue NAME. Exits 1 if it does not exist."""
    with existing(name) as found:
        shown = found.stats()
    if as_json:
        echo_json(shown)
        return
    settings, configured = shown.pop("settings"), shown.pop("configured")
    echo_values({**shown, **settings, "configured": " ".join(configured) or None})


@queue.command()
@endpoints_option
@click.argument("name")
def pause(name: str) -> None:
    """Stop deliveries from the queue NAME. Puts and running jobs continue."""
    with existing(name) as found:
        found.pause()
    click.echo(f"paused the queue {name!r}")


@queue.command()
@endpoints_option
@click.argument("name")
def resume(name: str) -> None:
    """Resume deliveries from the queue NAME."""
    with existing(name) as found:
        found.resume()
    click.echo(f"resumed the queue {name!r}")


def _count(text: str) -> int:
    return parsing.integer(text, sys.maxsize, "is not a number of messages")


@queue.command()
@endpoints_option
@click.argument("name")
@click.option("--visibility", type=Seconds(), metavar="S", help="How long a lease lasts.")
@click.option(
    "--max-deliveries", type=Count(min=1), metavar="N", help="Attempts before a message is dead."
)
@click.option("--max-length", type=Limit(_count), metavar="N", help="Limit on waiting messages.")
@click.option(
    "--max-bytes",
    type=Limit(parsing.size),
    metavar="SIZE",
    help="Limit on the total size of waiting messages.",
)
@click.option(
    "--on-full",
    type=click.Choice(["reject", "block", "drop_oldest"]),
    help="What a put does at a limit.",
)
@click.option(
    "--dead-retention",
    type=Limit(parsing.duration),
    metavar="S",
    help="Limit on how long dead letters are kept.",
)
@click.option(
    "--group-concurrency",
    type=Count(min=1),
    metavar="N",
    help="Jobs of one group that may run at once.",
)
@click.option(
    "--group-order",
    type=click.BOOL,
    metavar="yes|no",
    help="Whether a job that waits for a retry holds up its group.",
)
@click.option(
    "--group-rate",
    type=Limit(str),
    metavar="RATE",
    help="Limit on deliveries from one group, such as 5/s.",
)
@click.option(
    "--max-rate",
    type=Limit(str),
    metavar="RATE",
    help="Limit on deliveries to all workers, such as 20/s or 100/15m.",
)
@click.option(
    "--reset",
    multiple=True,
    metavar="SETTING",
    help="Let programs choose this setting again. May be repeated.",
)
@click.option("--create", is_flag=True, help="Create the queue if it does not exist.")
@json_option("Print a JSON object.")
def configure(
    name: str, reset: tuple[str, ...], create: bool, as_json: bool, **options: Any
) -> None:
    """Change the given settings of the queue NAME and print all settings. `none` removes a limit.

    These values outrank those that programs pass, until you --reset them.
    """
    from ...protocols.queue.bounds import COUNT_MAX

    source, default = click.get_current_context().get_parameter_source, ParameterSource.DEFAULT
    given = {key: value for key, value in options.items() if source(key) is not default}
    for key in ("max_deliveries", "max_length", "max_bytes"):
        if (given.get(key) or 0) > COUNT_MAX:
            raise WrongUsage(f"{key} must be at most {COUNT_MAX}")
    names = [text.replace("-", "_") for text in reset]
    if unknown := [one for one in names if one not in options]:
        raise WrongUsage(f"--reset takes one of {', '.join(options)}, not {unknown[0]!r}")
    with opened(name) if create else existing(name, ", and --create creates it") as found:
        if given or names or create:
            found.configure(reset=names, **given)
        settings = found.stats()["settings"]
    (echo_json if as_json else echo_values)(settings)


@queue.command()
@endpoints_option
@click.argument("name")
@click.option("--dead", is_flag=True, help="Delete only the dead letters.")
def purge(name: str, dead: bool) -> None:
    """Delete the ready and delayed messages of the queue NAME and print their count."""
    with existing(name) as found:
        click.echo(str(found.purge(dead=dead)))


@queue.command()
@endpoints_option
@click.argument("name")
def delete(name: str) -> None:
    """Delete the queue NAME with its messages, schedules and settings.

    A program that still uses the queue creates it again. Exits 1 if the queue does not exist.
    """
    with opened(name) as found:
        if not found.delete():
            raise no_queue(name)
    click.echo(f"deleted the queue {name!r}")


cause_option = click.option(
    "--cause", help="In place of IDS, those with this cause, as `queue why` names it."
)


@queue.command()
@endpoints_option
@click.argument("name")
@click.argument("ids", nargs=-1)
@cause_option
def redrive(name: str, ids: tuple[str, ...], cause: str | None) -> None:
    """Requeue the dead letters IDS (default: all) of the queue NAME and print their count."""
    with existing(name) as found:
        click.echo(str(found.redrive(list(ids) or None, cause=cause)))


@queue.command()
@endpoints_option
@click.argument("name")
@click.argument("ids", nargs=-1)
@cause_option
def discard(name: str, ids: tuple[str, ...], cause: str | None) -> None:
    """Delete the dead letters IDS of the queue NAME and print their count.

    If one of IDS is not a dead letter, it deletes the others and exits 1. With --cause, it exits 1
    if no dead letter has that cause.
    """
    if not ids and cause is None:
        raise WrongUsage("Missing argument 'IDS...'; give the dead letters' ids, or --cause")
    with existing(name) as found:
        count = found.discard(list(ids) or None, cause=cause)
    click.echo(str(count))
    if cause is not None and not count:
        raise Failed("no dead letter has this cause; 'coterie queue why' lists the causes")
    if count < len(set(ids)):
        raise Failed("not every id is a dead letter; 'coterie queue peek --dead' lists them")


@queue.command()
@endpoints_option
@json_option("Print a JSON list.")
def ls(as_json: bool) -> None:
    """List queues with their partition, primary, replicas and message counts."""
    with connected() as client:
        found = placed(client)
    if as_json:
        echo_json(found)
    else:
        show(found)


def show(found: Sequence[Mapping[str, Any]]) -> None:
    """Print the table of queues."""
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
    """List all queues with their replica nodes."""
    found = client.queues()
    holders = client._replicas()
    return [{**one, "replicas": holders.get(one["partition"], [])} for one in found]


def check_bodies(command: str, given: Sequence[str], lines: bool) -> None:
    if given.count("-") > 1:
        raise WrongUsage("'-' is given twice, but standard input can be read only once")
    if lines and ("-" not in given or any(body != "-" and os.path.isfile(body) for body in given)):
        raise WrongUsage(
            "--lines splits standard input, and a BODY is never a file name; "
            f"use: coterie {command} NAME - --lines < FILE"
        )


def read_bodies(given: Sequence[str], lines: bool) -> Iterator[bytes | None]:
    """Yield message bodies, and None before a read that may block."""
    for body in given:
        if body == "-" and lines:
            yield from input_lines()
        else:
            yield read_argument(body)


def _batches(bodies: Iterable[bytes | None]) -> Iterator[list[bytes]]:
    """Batch the bodies that are available now, within count and size limits."""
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
