"""Calls to any plugin, as its messages declare them."""

from __future__ import annotations

import math
from functools import partial, reduce
from operator import or_
from typing import Any

import msgspec

from ..protocols.plugin import Notification, Operation, Plugin, Query
from ..protocols.traits import READY, UNDO, key_of
from .arguments import Duration, check_key, quote_name, to_seconds
from .cache.requests import partitions, request_all
from .codecs import Loads
from .core.core import CONTROL_PLUGINS, Call
from .core.partitions.write_order import ends_with_caller
from .core.waits import WaitingCall
from .errors import CoterieError, TooLarge, result_of
from .locks.holdings import Holdings
from .runtime.channel import Channel
from .runtime.wire_codec import installed

MESSAGE_BYTES_MAX = 1024 * 1024


async def call(
    channel: Channel, name: str, request: Any, key: str | None = None, wait: Duration | None = 0.0
) -> Any:
    """See `AsyncClient.call`."""
    is_partitioned = await _is_partitioned(channel, name)
    _check(request)
    key = key_for(name, is_partitioned, request, key)
    seconds = math.inf if wait is None else to_seconds(wait)
    if wait is True or not seconds >= 0:
        raise ValueError(f"wait must be a duration, or None for no limit, not {wait!r}")
    channel.driver.state(Holdings)  # the request may set an event
    if not seconds and type(request) not in UNDO:
        plain = Call(name, request, key=key)
        return result_of(await channel.request(plain, cancel=ends_with_caller(plain)))
    waiting = WaitingCall(name=name, operation=request, key=key)
    if seconds:
        waiting.waits, waiting.ready = True, _ready(request)
        waiting.deadline = channel.driver.now() + seconds
    try:
        return result_of(await channel.request(waiting))
    except BaseException:
        if waiting.future is not None:
            channel.cancel(waiting)
        raise


async def call_all(channel: Channel, name: str, query: Any) -> list[Any]:
    """See `AsyncClient.call_all`."""
    if not isinstance(query, Query):
        raise TypeError(f"send a Query, not {query!r:.100}; no write to all partitions is atomic")
    if not await _is_partitioned(channel, name):
        raise CoterieError(f"{name!r} is not partitioned; use call()")
    _check(query)
    calls = [Call(name, query, group=group) for group in await partitions(channel)]
    return [result_of(result) for result in await request_all(channel, calls)]


def notification_decoder(name: str) -> Loads:
    kinds: list[Any] = [kind for kind in installed(name).messages if issubclass(kind, Notification)]
    if not kinds:
        raise CoterieError(f"{name!r} has no Notification among its messages")
    return msgspec.msgpack.Decoder(reduce(or_, kinds)).decode


async def _is_partitioned(channel: Channel, name: str) -> bool:
    if name in (*CONTROL_PLUGINS, "session"):
        return False
    plugin = channel.driver.third_party.get(name) or await channel.run(
        partial(_load, channel, name)
    )
    return plugin.placement == "partitioned"


async def _load(channel: Channel, name: str) -> Plugin:
    plugin = installed(name)
    channel.driver.use_plugins([plugin])
    return plugin


def _check(request: object) -> None:
    if not isinstance(request, Operation | Query):
        raise TypeError(f"send an Operation or a Query, not {request!r}")
    size = len(msgspec.msgpack.encode(request))
    if size > MESSAGE_BYTES_MAX:
        raise TooLarge(f"the request has {size} bytes; the limit is {MESSAGE_BYTES_MAX}")


def key_for(name: str, is_partitioned: bool, request: object, given: str | None) -> str | None:
    if not is_partitioned:
        if given is not None:
            raise CoterieError(f"{name!r} is not partitioned; call it without key=")
        return None
    declared = key_of(request)
    key = given if declared is None else declared
    if key is None:
        text = f"{name!r} is partitioned; pass key= to select the partition"
        if isinstance(request, Query):
            text += ", or query every partition with call_all() (over HTTP, all=true)"
        raise CoterieError(text)
    check_key(key)
    if given not in (None, key):
        kind = type(request).__name__
        raise CoterieError(f"this {kind} has the key {quote_name(key)}; call it without key=")
    return key


def _ready(request: object) -> Query:
    query = READY[type(request)](request) if type(request) in READY else request
    if not isinstance(query, Query) or "linger_us" not in query.__struct_fields__:
        raise TypeError(
            f"{type(request).__name__} cannot wait; call it without wait=. A query that waits has "
            "the field linger_us, and an operation declares such a query as ready="
        )
    return query
