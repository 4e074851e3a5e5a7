"""The periodic tasks in the broker's `schedules`."""

from __future__ import annotations

from typing import Any

import dramatiq

from ...queues.message import Message
from ...queues.views import PeekedMessage
from .._shared.workers.job_options import GROUP_OPTION, IF_EXISTS_OPTION, KEY_OPTION
from .._shared.workers.schedules import Entry, run_id

HEADER, CACHE = "dramatiq-schedule-version", "dramatiq.schedule-versions"


def message_of(broker: dramatiq.Broker, entry: Entry) -> dramatiq.Message[Any]:
    """Return the message of an entry's runs. It is the same in each worker."""
    if (actor := broker.actors.get(entry["task"])) is None:
        raise ValueError(f"no actor has the name {entry['task']!r}; import it in the worker")
    queue_name = entry.get("queue_name", actor.queue_name)
    if queue_name not in broker.get_declared_queues():
        raise ValueError(f"no worker would run the queue {queue_name!r}; declare it")
    options = {name: None for name in (KEY_OPTION, IF_EXISTS_OPTION) if name in actor.options}
    for name, option in (("priority", "broker_priority"), ("group", GROUP_OPTION)):
        if name in entry:
            options[option] = entry[name]
    args, kwargs = tuple(entry.get("args", ())), dict(entry.get("kwargs", {}))
    return dramatiq.Message(queue_name, actor.actor_name, args, kwargs, options, "", 0)


def as_run(message: dramatiq.Message[Any], job: Message | PeekedMessage) -> dramatiq.Message[Any]:
    """Give a schedule's message the id and the time of this run. Return any other unchanged."""
    if (message_id := run_id(message.queue_name, job)) is None:
        return message
    return message.copy(message_id=message_id, message_timestamp=int(job.enqueued_at * 1000))
