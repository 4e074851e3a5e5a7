"""Batches what a home sends to cachers during one turn."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import msgspec

from ...plugin import GroupId, Request
from ..messages import Fill, Invalidate, LineGrants, Name, NearResponse, Owned, Written
from ..replies import Replies
from .directory import Directory, Holder, Route
from .holder_list import HolderList

FILLS_BYTES = 512 * 1024
"""Approximate size at which fills are split into another message."""

OWED_MAX = 1_000
"""Invalidations per message."""

Send: TypeAlias = Callable[[GroupId, Route, str, LineGrants], None]
"""Sends to one cacher: (group, route, cacher name, grants)."""

Publish: TypeAlias = Callable[[Invalidate], None]
"""Broadcasts to all cachers, including this node's."""


class PendingGrants:
    """The `LineGrants` being built for one cacher, and the `requests` that they answer."""

    __slots__ = ("fills", "leased", "owed", "reminded", "requests", "route", "session", "shared")

    def __init__(self, route: Route) -> None:
        self.route = route
        self.session = 0
        self.leased = 0
        self.fills: list[Fill] = []
        self.owed: dict[Name, int] = {}
        self.reminded = False
        """`owed` has all that the cacher has yet to acknowledge."""
        self.shared: list[Name] = []
        self.requests: list[tuple[Request, int]] = []

    def grants(self, term: int) -> list[LineGrants]:
        """Split into one or more messages that each fit a frame."""
        owed = [(*name, floor) for name, floor in self.owed.items()]
        first = LineGrants(term, self.session, self.leased, owed=tuple(owed[:OWED_MAX]))
        pieces: list[LineGrants] = []
        fills: list[Fill] = []
        size = 0
        for fill in self.fills:
            fills.append(fill)
            size += len(fill.value or b"") + len(fill.key) + len(fill.cache)
            if size > FILLS_BYTES:
                pieces.append(LineGrants(term, self.session, fills=tuple(fills)))
                fills, size = [], 0
        shared = tuple(self.shared)
        pieces.insert(0, msgspec.structs.replace(first, fills=tuple(fills), shared=shared))
        for start in range(OWED_MAX, len(owed), OWED_MAX):
            more = tuple(owed[start : start + OWED_MAX])
            pieces.append(LineGrants(term, self.session, owed=more))
        return pieces


class Outbox:
    def __init__(
        self,
        group: GroupId,
        term: int,
        directory: Directory,
        holder_list: HolderList,
        replies: Replies,
        send: Send,
        publish: Publish,
    ) -> None:
        self.leasing = True
        """While false, grants name no session, so no cacher keeps their lines."""
        self._group = group
        self._term = term
        self._directory = directory
        self._holder_list = holder_list
        self._replies = replies
        self._send = send
        self._publish = publish
        self._grants: dict[str, PendingGrants] = {}
        self._held_writes: list[tuple[Request, int, Written | Owned]] = []
        self._broadcasts: dict[str, list[tuple[str, int, tuple[str, ...]]]] = {}

    def to_cacher(self, cacher: str, route: Route) -> PendingGrants:
        """Return the pending grants of a cacher, which need not have a session."""
        pending = self._grants.get(cacher)
        if pending is None:
            pending = self._grants[cacher] = PendingGrants(route)
            holder = self._directory.holders.get(cacher)
            if holder is not None:
                pending.session = holder.session
        return pending

    def to_holder(self, holder: Holder) -> PendingGrants:
        """Return the pending grants of the holder's session."""
        pending = self.to_cacher(holder.name, holder.route)
        if pending.session != holder.session:
            if pending.fills:
                # They are not recorded in this session, so they must not be cached under it.
                del self._grants[holder.name]
                self._deliver(holder.name, pending)
                pending = self.to_cacher(holder.name, holder.route)
            pending.session = holder.session
        return pending

    def broadcast(self, name: Name, floor: int, holders: list[Holder]) -> None:
        """Publish an invalidation that `holders` must acknowledge."""
        row = (name[1], floor, tuple(holder.name for holder in holders))
        self._broadcasts.setdefault(name[0], []).append(row)

    def grant_line(self, request: Request, position: int, grant: Written | Owned) -> None:
        """Respond to a write with a result that carries a lease."""
        cacher = str(request.client)
        if self._holder_list.admits(cacher):
            self._replies.add(request, position, grant)
        elif cacher in self._holder_list.waiting:
            self._held_writes.append((request, position, grant))
        else:
            head = grant.head if type(grant) is Written else None
            self._replies.add(request, position, Written(True, grant.version, head=head))

    def flush(self) -> None:
        if self._held_writes:
            held, self._held_writes = self._held_writes, []
            for one in held:
                self.grant_line(*one)
        if self._broadcasts:
            broadcasts, self._broadcasts = self._broadcasts, {}
            for cache, rows in broadcasts.items():
                self._publish(Invalidate(self._group, self._term, cache, tuple(rows)))
        if self._grants:
            grants, self._grants = self._grants, {}
            for cacher, pending in grants.items():
                if self.leasing and cacher in self._holder_list.waiting:
                    self._grants[cacher] = pending
                else:
                    self._deliver(cacher, pending)

    def _deliver(self, cacher: str, pending: PendingGrants) -> None:
        if not self.leasing or not self._holder_list.admits(cacher):
            pending.session = pending.leased = 0
        pieces = pending.grants(self._term)
        for index, (request, position) in enumerate(pending.requests):
            grants = pieces.pop(0) if not index else LineGrants(self._term, pending.session)
            self._replies.add(request, position, NearResponse(grants))
        for piece in pieces:
            self._send(self._group, pending.route, cacher, piece)
