"""Decodes the task in a message's body.

| Framework | Its envelope |
|---|---|
| Celery | kombu's, or the stub of a large message. Protocol 1 has the task in a second body |
| Dramatiq, taskiq | A mapping in JSON or MessagePack |
| `django.tasks` | A record in JSON |

Nodes run this on any user's bytes. So it never unpickles or decompresses, and its work is in
proportion to the body's size.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from ....protocols.queue.messages import SCHEDULE_HEADER
from . import calls, django_ids

_MESSAGEPACK_MAPS = frozenset([*range(0x80, 0x90), 0xDE, 0xDF])
"""The first bytes of a mapping."""


class Task(NamedTuple):
    """A task of Celery, Dramatiq, taskiq or `django.tasks`, with its framework's `id` and `key`.
    `call` is a short text such as `tasks.sync_crm('acme')`. `retries` is the framework's count,
    because a retry uses up no delivery."""

    framework: str
    id: str
    key: str | None
    name: str
    call: str
    retries: int


def decode(
    body: bytes, headers: Mapping[str, str], enqueued_at: float = 0.0, key: str | None = None
) -> Task | None:
    """Return a message's task, or None if its body is none that can be read safely.

    `key` is the message's. An envelope lacks a key that the task's definition gave it.
    """
    task = _in_envelope(body, headers, enqueued_at)
    # Django's messages have a digest as their key, and Celery's ETA tasks their id.
    if task and key and task.framework != "django" and key != task.id:
        return task._replace(key=task.key or key)
    return task


def _in_envelope(body: bytes, headers: Mapping[str, str], enqueued_at: float) -> Task | None:
    def run_or(task_id: str, fields: object) -> str:
        """All runs of a schedule have one body, so a worker derives the id of each."""
        if (schedule := headers.get(SCHEDULE_HEADER)) and isinstance(fields, dict):
            return django_ids.id_of_run(str(fields.get("queue_name", "")), schedule, enqueued_at)
        return task_id

    match _load(body):
        case {"headers": {"task": str(name), "id": str(task_id)} as fields}:
            arguments = calls.from_reprs(fields.get("argsrepr"), fields.get("kwargsrepr"))
            return _task("celery", task_id, fields, name, arguments)
        case {"headers": dict(fields), "body": str(inner), "content-type": str(content_type)}:
            return _celery_protocol_1(fields, inner, content_type)
        case {"actor_name": str(name), "message_id": str(task_id), "options": fields} as call:
            return _task("dramatiq", run_or(task_id, call), fields, name, _arguments(call))
        case {"task_name": str(name), "task_id": str(task_id), "labels": fields} as call:
            return _task("taskiq", run_or(task_id, fields), fields, name, _arguments(call))
        case {"path": str(name), "id": str(task_id), "queue_name": str(), "args": _} as call:
            task_id = task_id if call.get("times") else run_or(task_id, call)
            errors = call.get("errors")
            retries = len(errors) if isinstance(errors, list) else 0
            fields = {"coterie_key": call.get("key"), "retries": retries}
            return _task("django", task_id, fields, name, _arguments(call))
    return None


def _load(body: bytes) -> dict[Any, Any]:
    """Return the body's mapping, or an empty one."""
    with suppress(ValueError, TypeError, OverflowError, RecursionError, msgspec.DecodeError):
        if body[:1] == b"{":
            return dict(json.loads(body))  # msgspec refuses NaN and lone surrogates.
        if body and body[0] in _MESSAGEPACK_MAPS:
            return dict(msgspec.msgpack.decode(body))
    return {}


def _celery_protocol_1(headers: dict[str, Any], inner: str, content_type: str) -> Task | None:
    if content_type not in ("application/json", "application/x-msgpack"):
        return None
    try:
        body = base64.b64decode(inner)
    except ValueError:
        return None
    match _load(body):
        case {"task": str(name), "id": str(task_id)} as call:
            return _task("celery", task_id, headers, name, _arguments(call))
    return None


def _arguments(call: Mapping[str, object]) -> str:
    return calls.from_values(call.get("args"), call.get("kwargs"))


def _task(framework: str, task_id: str, options: object, name: str, arguments: str) -> Task:
    fields = options if isinstance(options, dict) else {}
    key, count = fields.get("coterie_key"), fields.get("retries") or fields.get("_retries")
    digits = str(count) if isinstance(count, int | str) else ""  # taskiq's labels are text.
    retries = int(digits) if digits.isdecimal() and len(digits) < 10 else 0
    shown_key = calls.text(key) if key and isinstance(key, str) else None
    name = calls.text(name)
    return Task(framework, calls.text(task_id), shown_key, name, f"{name}({arguments})", retries)
