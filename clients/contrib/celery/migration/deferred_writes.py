# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Stores the results and the writes of chords that release 0.9 deferred, for lack of room.

They wait in two queues of each site (deferred.py), which every worker still empties.
"""

from __future__ import annotations

import hashlib
import json
from base64 import b64decode
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from celery import states
from celery.app.task import Context
from celery.result import result_from_tuple
from kombu import serialization

CHORDS = "celery.deferred.chords"
RESULTS = "celery.deferred.results"
PREFIX_OPTIONS = ("global_keyprefix", "queue_name_prefix")
"""The transport options that separate sites on Redis, and on SQS."""

CHORD_START, CHORD_PART = "chord start", "chord part"
"""The targets of a chord's writes. That of a result is its state."""


def queue_of_results(app: Any) -> str:
    return _name_for_site(RESULTS, _keyprefix(app))


def queue_of_chords(app: Any) -> str:
    """Each broker has its own, because the worker that repeats a write may send a chord's body."""
    return _name_for_site(CHORDS, _keyprefix(app), *_broker_identity(app))


def store(backend: Any, target: str, body: bytes) -> None:
    record, app = backend.decode(body), backend.app
    if target == CHORD_START:
        group = record["results"] and result_from_tuple(record["results"], app)
        chord_body = _unpack(app, record["body"])
        backend.chord_of(record["group"]).start_late(group, record["size"], chord_body)
    elif target == CHORD_PART:
        state, result = record["state"], record["result"]
        if state in states.EXCEPTION_STATES:
            result = backend.exception_to_python(result)
        request = Context(record["request"], chord=_unpack(app, record["body"]))
        backend.chord_of(request.group).end_part(request, state, result, record["cancels"])
    else:
        backend.store_state(record["task_id"], backend.encode(record), target)


def _unpack(app: Any, packed: list[str]) -> Any:
    content_type, encoding, text = packed
    accepted = serialization.prepare_accept_content(app.conf.accept_content)
    return serialization.loads(b64decode(text), content_type, encoding, accept=accepted)


def _keyprefix(app: Any) -> str:
    return (app.conf.result_backend_transport_options or {}).get("global_keyprefix") or ""


def _name_for_site(name: str, *site: str) -> str:
    """Return `name`, followed by a digest of the settings in `site` if any is set."""
    if not any(site):
        return name
    return f"{name}.{hashlib.sha256(json.dumps(site).encode()).hexdigest()[:16]}"


def _broker_identity(app: Any) -> list[str]:
    """Return the kind of an app's broker, its database or vhost, and the prefixes of its queues."""
    with app.connection_for_write() as connection:  # It does not connect.
        transport, options = connection.transport, connection.transport_options
        kind, vhost = transport.driver_type, str(connection.virtual_host)
        if kind == "coterie":
            return [kind, transport.site().prefix]
        if kind == "redis" and vhost == "/":  # A socket's URL has the database in its query.
            vhost = dict(parse_qsl(urlsplit(connection.hostname).query)).get("virtual_host", "0")
        return [kind, vhost, *(options.get(name) or "" for name in PREFIX_OPTIONS)]
