"""The periodic tasks in the broker's `schedules`."""

from __future__ import annotations

from taskiq import AsyncBroker, TaskiqMessage
from taskiq.labels import prepare_label

from ...queues.message import Message
from ...queues.views import PeekedMessage
from .._shared.workers.job_options import GROUP_OPTION, IF_EXISTS_OPTION, KEY_OPTION
from .._shared.workers.jobs import Put
from .._shared.workers.schedules import Entry, run_id
from .labels import job_options_of, priority_of

HEADER, CACHE = "taskiq-schedule-version", "taskiq.schedule-versions"
_UNSENT = (KEY_OPTION, IF_EXISTS_OPTION, "types_of_exceptions")
"""A run has no key. taskiq does not send the last label either."""


def put_of(broker: AsyncBroker, queue_name: str, entry: Entry) -> tuple[str, Put]:
    """Return the queue and the message of an entry's runs. They are the same in each worker."""
    if (task := broker.find_task(entry["task"])) is None:
        raise ValueError(f"no task has the name {entry['task']!r}; import it in the worker")
    labels = {name: value for name, value in task.labels.items() if name not in _UNSENT}
    labels["queue_name"] = entry.get("queue_name") or labels.get("queue_name") or queue_name
    if labels["queue_name"] != queue_name:
        raise ValueError(f"give it to the broker whose queue_name is {labels['queue_name']!r}")
    for name, label in (("priority", "priority"), ("group", GROUP_OPTION)):
        if name in entry:
            labels[label] = entry[name]
    prepared = {name: prepare_label(value) for name, value in labels.items()}
    message = TaskiqMessage(
        task_id="",
        task_name=task.task_name,
        labels={name: text for name, (text, _) in prepared.items()},
        labels_types={name: kind for name, (_, kind) in prepared.items()},
        args=list(entry.get("args", ())),
        kwargs=dict(entry.get("kwargs", {})),
    )
    body, group = broker.formatter.dumps(message).message, job_options_of(message.labels).group
    return queue_name, Put.of(body, priority=priority_of(message.labels), group=group)


def decode(
    broker: AsyncBroker, body: bytes, job: Message | PeekedMessage
) -> tuple[TaskiqMessage, bytes]:
    """Return a job's task and its body. A schedule's run gets its own id in both."""
    message = broker.formatter.loads(body)
    if task_id := run_id(str(message.labels.get("queue_name", "")), job):
        message.task_id = task_id
        body = broker.formatter.dumps(message).message
    message.parse_labels()
    return message, body
