"""The `queue` commands that find, cancel, move and schedule messages."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from .common import (
    Failed,
    WrongUsage,
    bytes_field,
    echo_json,
    endpoints_option,
    json_option,
    read_argument,
    table,
)
from .queue_common import (
    at_option,
    check_one_name,
    echo_messages,
    existing,
    local_time,
    message_options,
    opened,
    preview,
    selection_options,
    to_json,
)
from .values import Count, Seconds

if TYPE_CHECKING:
    from ..queues.schedules import Schedule
    from ..queues.views import PeekedMessage

SELECTORS = ("key", "group", "task", "batch")

task_option = click.option("--task", help="Select a framework's task by its id or key.")


@click.command()
@endpoints_option
@click.argument("name")
@click.argument("id", required=False)
@selection_options
@task_option
@click.option("--started", is_flag=True, help="Also find one whose delivery has begun.")
@json_option("Print a JSON object.")
def find(name: str, id: str | None, started: bool, as_json: bool, **which: Any) -> None:
    """Show the message ID of the queue NAME, in any state. Exits 1 if there is none.

    In place of ID, --key or --group shows their newest message that waits for its first delivery.
    --task shows a task of Celery, Dramatiq, taskiq or django.tasks, in any state.
    """
    _check_selection("the message's ID", id is not None, **which)
    with existing(name) as queue:
        found = queue.find(id, started=started, **which)
    if found is None and id is None and which["task"] is None and not started:
        by = "group" if which["key"] is None else "key"
        raise Failed(f"no message waits for this {by}; --started also finds one that has begun")
    if found is None:
        raise Failed("there is no such message; it may have been acked, cancelled or dropped")
    if as_json:
        echo_json(to_json(found))
    else:
        echo_messages([found], shows_state=True)


@click.command()
@endpoints_option
@click.argument("name")
@click.option("-n", "--count", type=Count(min=1), default=10, help="Number of messages.")
@selection_options
@json_option("Print a JSON list.")
def delayed(name: str, count: int, as_json: bool, **which: Any) -> None:
    """Show the delayed messages of the queue NAME that are due soonest."""
    check_one_name(**which)
    seen: list[PeekedMessage] = []
    with existing(name) as queue:
        while len(seen) < count:
            last = seen[-1] if seen else None
            if not (page := queue.delayed(count - len(seen), after=last, **which)):
                break
            seen += page
    if as_json:
        echo_json([to_json(message) for message in seen])
    else:
        echo_messages(seen)


@click.command()
@endpoints_option
@click.argument("name")
@click.argument("ids", nargs=-1)
@selection_options
@task_option
@click.option("--batch", help="Select the parts of this batch.")
@click.option("--running", is_flag=True, help="Also those that workers have. They never rerun.")
def cancel(name: str, ids: tuple[str, ...], running: bool, **which: Any) -> None:
    """Delete the ready or delayed messages IDS of the queue NAME and print their count.

    In place of IDS, give --key, --group, --task or --batch. If one of IDS is neither ready nor
    delayed, the command deletes the others and exits 1.
    """
    _check_selection("the messages' IDS", bool(ids), **which)
    with existing(name) as queue:
        count = queue.cancel(ids or None, running=running, **which)
    leased = "it is cancelled already" if running else "a worker has it (add --running)"
    _echo_count(count, ids, f"{leased}, or it is dead or gone")


@click.command()
@endpoints_option
@click.argument("name")
@click.argument("ids", nargs=-1)
@selection_options
@task_option
@click.option("--delay", type=Seconds(), metavar="S", help="Deliver S seconds from now.")
@at_option
def reschedule(
    name: str, ids: tuple[str, ...], delay: float | None, at: datetime | None, **which: Any
) -> None:
    """Give the ready or delayed messages IDS of the queue NAME a new time, and print their count.

    In place of IDS, give --key, --group or --task. If one of IDS is neither ready nor delayed, or
    would expire before the new delay ends, the command moves the others and exits 1.
    """
    _check_selection("the messages' IDS", bool(ids), **which)
    if (delay is None) == (at is None):
        raise WrongUsage("give either --delay or --at")
    with existing(name) as queue:
        count = queue.reschedule(ids or None, delay=delay, at=at, **which)
    _echo_count(count, ids, "a worker has it, it is dead or gone, or its ttl would end first")


def _check_selection(ids: str, has_ids: bool, **which: str | None) -> None:
    if has_ids + sum(one is not None for one in which.values()) != 1:
        raise WrongUsage(
            f"give either {ids}, or "
            + ", or ".join(f"--{one}" for one in SELECTORS if one in which)
        )


def _echo_count(count: int, ids: tuple[str, ...], causes: str) -> None:
    """Print the count, and fail if it lacks one of the ids, or else the key's message."""
    click.echo(str(count))
    if count < max(1, len(set(ids))):
        raise Failed(f"a message was not changed: {causes}; see 'coterie queue find'")


@click.command()
@endpoints_option
@click.argument("name")
@click.argument("schedule")
@click.argument("body")
@click.option("--cron", metavar="TIMES", help="When it runs, such as '30 2 * * *'.")
@click.option("--every", type=Seconds(), metavar="S", help="In place of --cron, every S seconds.")
@click.option("--timezone", metavar="ZONE", help="The time zone of --cron [default: UTC].")
@message_options
@json_option("Print a JSON object.")
def schedule(name: str, schedule: str, body: str, as_json: bool, **options: Any) -> None:
    """Have the cluster put BODY in the queue NAME again and again, and print the next run's time.

    It adds or replaces the schedule called SCHEDULE. A BODY of `-` reads standard input.
    """
    if (options["cron"] is None) == (options["every"] is None):
        raise WrongUsage("give either --cron or --every")
    content = read_argument(body)
    with opened(name) as queue:
        stored = queue.schedule(schedule, content, **options)
    if as_json:
        echo_json(_schedule_json(stored))
    else:
        click.echo(local_time(stored.next_at))


@click.command()
@endpoints_option
@click.argument("name")
@json_option("Print a JSON list.")
def schedules(name: str, as_json: bool) -> None:
    """List the schedules of the queue NAME with their next and last runs."""
    with existing(name) as queue:
        found = queue.schedules()
    if as_json:
        echo_json([_schedule_json(one) for one in found])
        return
    rows = [
        (one.name, _times(one), local_time(one.next_at), preview(one.body), _last_run(one))
        for one in found
    ]
    table(("SCHEDULE", "RUNS", "NEXT", "BODY", "LAST"), rows)


@click.command()
@endpoints_option
@click.argument("name")
@click.argument("schedule")
def unschedule(name: str, schedule: str) -> None:
    """Delete the schedule SCHEDULE of the queue NAME. Exits 1 if it does not exist.

    The messages that it has put stay.
    """
    with existing(name) as queue:
        if not queue.unschedule(schedule):
            raise Failed(f"there is no schedule {schedule!r}; 'coterie queue schedules' lists them")
    click.echo(f"deleted the schedule {schedule!r}")


def _times(stored: Schedule) -> str:
    return f"{stored.cron} ({stored.timezone})" if stored.cron else f"every {stored.every:.12g} s"


def _last_run(stored: Schedule) -> str:
    if (run := stored.last_run) is None:
        return "-"
    return f"{local_time(run.at)} {': '.join(filter(None, (run.outcome, run.failure)))}"


def _schedule_json(stored: Schedule) -> dict[str, Any]:
    fields = stored._asdict()
    body = bytes_field("body", fields.pop("body"))
    last_run = {"last_run": stored.last_run._asdict()} if stored.last_run else {}
    return fields | body | last_run


JOB_COMMANDS = (find, delayed, cancel, reschedule, schedule, schedules, unschedule)
