"""The route for the operations and queries of third-party plugins.

The caller's own cluster client sends them, so the nodes check its permissions. The built-in
protocols are not offered: their requests could act on the sessions that this client serves.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from ....clients import plugin_calls
from ....clients.core.core import Call
from ....clients.errors import CoterieError, SessionExpired
from ....protocols.errors import Code
from ....protocols.plugin import Message, Operation, Plugin, Query
from ....protocols.plugin_hosting.faults import PLUGIN_FAULT, failure, origin, without_words
from ....protocols.traits import UNDO, label_of
from ...monitoring import logs
from ..cluster import Cluster
from ..http import paths
from ..http.errors import STATUSES, HttpError, to_http_error
from ..http.idempotency import IdempotencyCache
from ..http.openapi import name_parameter, query
from ..http.routing import Request, Response, route
from . import plugin_json
from .plugin_json import PluginResult
from .queues import WAIT_MAX_S

PATH = (name_parameter("name", "The plugin"), name_parameter("message", "The request's class"))
OPTIONS = (
    query("key", "selects the partition, unless the request declares its key"),
    query(
        "wait", "seconds that the request may wait", type="number", minimum=0, maximum=WAIT_MAX_S
    ),
    query(
        "all", "true sends a query to all partitions, and returns a list", enum=["true", "false"]
    ),
)
RESULT: Any = PluginResult | list[PluginResult]


class PluginRoutes:
    def __init__(
        self, cluster: Cluster, idempotency: IdempotencyCache, plugins: Sequence[Plugin]
    ) -> None:
        self._cluster = cluster
        self._idempotency = idempotency
        self._plugins = {plugin.name: (plugin, _requests(plugin)) for plugin in plugins}

    @route(
        "POST /plugin/{name}/{message}",
        {200: RESULT},
        *PATH,
        *OPTIONS,
        body=dict,
        errors=[404, 409, 500],
    )
    async def call(self, request: Request) -> Response:
        """Send an operation or query to a plugin. The body holds its fields. A refusal gets the
        status of its Python error, 400 if it is MALFORMED, and otherwise 409."""
        plugin, kind = self._find(request.name, paths.name(request.message))
        message = plugin_json.decode(kind, request)
        key, wait_s, to_all = _options(plugin, message, request)
        send = partial(self._send, request, plugin.name, message, key, wait_s, to_all)
        if kind in UNDO:
            return await self._idempotency.once(request, send)
        response = await self._idempotency.once_shielded(request, send)
        # With `confirm`, a wait that has outlasted its caller's token gets no result.
        return msgspec.structs.replace(response, confirm=lambda _: None) if wait_s else response

    def _find(self, name: str, label: str) -> tuple[Plugin, type[Message]]:
        if name not in self._plugins:
            text = f"this node has no third-party plugin {name!r}; see 'coterie status'"
            raise HttpError(404, "NotFound", text)
        plugin, requests = self._plugins[name]
        if label not in requests:
            text = f"{name} has no request {label!r}; use {', '.join(requests)}"
            raise HttpError(404, "NotFound", text)
        return plugin, requests[label]

    async def _send(
        self,
        request: Request,
        plugin: str,
        message: Any,
        key: str | None,
        wait_s: float,
        to_all: bool,
    ) -> Response:
        driver, encode = self._cluster.driver, partial(plugin_json.encode, plugin)
        channel = self._cluster.channel(request)
        try:
            if to_all:
                results = await plugin_calls.call_all(driver, plugin, message)
                return Response(b"[%b]\n" % b",".join(map(encode, results)))
            result = await plugin_calls.call(channel, plugin, message, key=key, wait=wait_s)
        except CoterieError as error:
            raise _http_error(error) from None
        except TypeError as error:  # such as a wait for a request that cannot wait
            raise HttpError(400, "BadRequest", str(error)) from None
        undo = UNDO.get(type(message))

        def confirm(written: bool) -> None:
            # A repeat at another node may have got a recorded result.
            if undo is not None and not written and channel is driver:
                driver.submit(Call(plugin, undo(message, result), key=key))

        return Response(encode(result) + b"\n", confirm=confirm if undo else None)


def _requests(plugin: Plugin) -> dict[str, type[Message]]:
    return {label_of(kind): kind for kind in plugin.messages if issubclass(kind, Operation | Query)}


def _options(plugin: Plugin, message: Message, request: Request) -> tuple[str | None, float, bool]:
    """The parameters `key`, `wait` and `all`. Raises `HttpError`."""
    key, to_all = request.query.get("key"), request.query.get("all", "false").lower()
    try:
        wait_s = float(request.query.get("wait", 0))
    except ValueError:
        wait_s = -1
    is_partitioned = plugin.placement == "partitioned"
    if not 0 <= wait_s <= WAIT_MAX_S:
        text = f"wait must be from 0 to {WAIT_MAX_S:g} seconds"
    elif to_all == "true" and is_partitioned and key is None and not wait_s:
        return None, 0, True
    elif to_all != "false":
        text = "all must be false, or true for a partitioned plugin with neither key nor wait"
    else:
        try:
            return plugin_calls.key_for(plugin.name, is_partitioned, message, key), wait_s, False
        except CoterieError as error:
            text = str(error)
        except BaseException as error:
            fault = failure(plugin.name, "key", error)
            if not request.rights.user.admin:
                logs.log(logs.warning, PLUGIN_FAULT, reason=fault.text + origin(error))
                fault = without_words(fault)
            raise HttpError(500, "CoterieError", fault.text) from None
    raise HttpError(400, "BadRequest", text)


def _http_error(error: CoterieError) -> HttpError:
    """A plugin may refuse with any code. That is no reason to retry, nor a fault of the node."""
    name = type(error).__name__
    if PLUGIN_FAULT in error.detail:
        return HttpError(500, name, str(error))
    if error.code is None or type(error) in (*STATUSES, SessionExpired):
        return to_http_error(error)
    return HttpError(400 if error.code is Code.MALFORMED else 409, name, str(error))
