"""Routes about the node itself: /health, /live, /metrics, /whoami and /openapi.json.

They use the node's local state, so they work without a quorum.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from importlib.metadata import version
from typing import Any

import msgspec

from ....protocols.plugin import Plugin
from ...access.redaction import redact_status
from ...descriptors import with_descriptors
from ...monitoring import metrics
from ...monitoring.reasons import Reason, leaving
from ..http.errors import HttpError
from ..http.headers import field, preference
from ..http.openapi import query
from ..http.routing import Request, Response, route

VERSION = version("coterie")
"""Read once: it comes from the disk, where the package may be upgraded while the node runs."""

FORMAT = query("format", "prometheus or json", enum=["json", "prometheus"])


class StoreHealth(msgspec.Struct):
    """The cache's Redis store as this node sees it. It does not affect the node's `status`."""

    up: bool
    full: bool
    failure: str
    warning: str


class Health(msgspec.Struct):
    """`status` is "healthy" exactly when `reasons` is empty; otherwise "no quorum", "disk full" or
    "unhealthy". `role`, `term`, `leader` and `quorum` describe group 0. `answering` counts the
    `members` that responded just now."""

    status: str
    role: str
    term: int
    node_id: str
    leader: str | None
    quorum: bool
    cluster: str
    members: int
    answering: int
    durability: str
    insecure: bool
    version: str
    reasons: list[Reason]
    store: StoreHealth | None = None


class Live(msgspec.Struct):
    """The node's event loop is running."""

    status: str = "live"


class Caller(msgspec.Struct):
    """An admin may do everything. Other users need one of their `rules`."""

    user: str
    admin: bool
    rules: tuple[str, ...]


class About:
    """`status` is `StatusReporter.status`; `responding` counts the members that answer."""

    def __init__(
        self,
        status: Callable[[], dict[str, Any]],
        responding: Callable[[], Awaitable[int]],
        plugins: Sequence[Plugin] = (),
    ) -> None:
        self._status = status
        self.health_status = status
        """The node replaces it with a part of the status that costs nothing per name."""
        self.refresh_status: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        """Waits for the figures that take several turns."""
        self._responding = responding
        self._plugins = plugins
        self.document: Callable[[], dict[str, Any]] = dict
        self._document: asyncio.Task[dict[str, Any]] | None = None
        self._rendering = asyncio.Lock()
        self.figures: Callable[[], dict[str, Any]] = dict
        """The gateway's own metrics (`Gateway.figures`)."""
        self.is_leaving: Callable[[], bool] = lambda: False
        """Whether the node's removal has taken the admin role that some routes need."""

    @route("GET /health", {200: Health, 503: Health})
    async def health(self, request: Request) -> Response:
        """200 if the node is a caught-up voter in all its groups."""
        status = self.health_status()
        process, group = status["process"], _control(status)
        leader = group.get("leader") or None
        responding = await self._responding()
        reasons = msgspec.convert(process["health"], list[Reason])
        if self.is_leaving():
            reasons.append(leaving(status["node"]))
        trouble = "disk full" if process["disk_full"] else "unhealthy" if leader else "no quorum"
        health = Health(
            trouble if reasons else "healthy",
            group.get("role", "joining"),
            group.get("term", 0),
            status["node"],
            leader,
            leader is not None,
            f"{status['cluster']:016x}",
            len(group.get("members", ())),
            responding,
            process["durability"],
            process["insecure"],
            VERSION,
            reasons,
            msgspec.convert(process.get("store"), StoreHealth | None),
        )
        return Response(health, 503 if reasons else 200)

    @route("GET /live", Live)
    async def live(self, request: Request) -> Response:
        """Liveness check."""
        return Response(Live())

    @route("GET /metrics", "application/json text/plain", FORMAT)
    async def metrics(self, request: Request) -> Response:
        """Metrics as JSON or Prometheus text, selected by Accept or format."""
        wanted = request.query.get("format")
        wanted = wanted and wanted.lower()
        if wanted not in (None, "json", "prometheus"):
            raise HttpError(400, "BadRequest", "format must be json or prometheus")
        if wanted is None and _prefers_text(field(request.headers, "Accept") or ""):
            wanted = "prometheus"
        if wanted == "prometheus":
            text = await self._render_prometheus(request)
            return Response(text, headers={"Content-Type": metrics.CONTENT_TYPE, "Vary": "Accept"})
        await self.refresh_status()
        status = redact_status(request.rights, self._status(), self._plugins)
        return Response(
            {**metrics.document(status), "http": self.figures()}, 200, {"Vary": "Accept"}
        )

    async def _render_prometheus(self, request: Request) -> bytes:
        """Hundreds of queues take tens of milliseconds, so a thread renders a copy."""
        async with self._rendering:
            await self.refresh_status()
            status = msgspec.to_builtins(
                redact_status(request.rights, self._status(), self._plugins)
            )
            figures = self.figures()
            return await asyncio.to_thread(metrics.prometheus, status, self._plugins, figures)

    @route("GET /whoami", Caller)
    async def whoami(self, request: Request) -> Response:
        """The caller's name, role and rules."""
        user = request.rights.user
        return Response(Caller(user.name, user.admin, user.rules))

    @route("GET /openapi.json", "application/json")
    async def openapi(self, request: Request) -> Response:
        """This document."""
        if self._document is None:  # Building it on the loop would stall the node.
            build = asyncio.to_thread(with_descriptors, self.document)
            self._document = asyncio.create_task(build)
        return Response(await asyncio.shield(self._document))


def _control(status: Mapping[str, Any]) -> Mapping[str, Any]:
    groups = status["raft"]["groups"]
    found: Mapping[str, Any] = groups.get(0) or groups.get("0") or {}
    return found


def _prefers_text(accept: str) -> bool:
    """Return whether `Accept` ranks Prometheus text above JSON. A tie gets JSON."""
    text = preference(accept, "text/plain")
    if not text[1] and "application/openmetrics-text" in accept.lower():
        text = max(text, preference(accept, "application/openmetrics-text"))
    return text[0] > 0 and text > preference(accept, "application/json")
