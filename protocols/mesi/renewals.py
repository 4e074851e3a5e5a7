"""Renews a cacher's leases with all homes on this node at once.

A home may grant a lease if a read round covers the request's arrival. The renewals of a turn wait
together for the rounds that they lack, so those rounds share frames.

A request that arrives later can do without a round if its lease is shorter by the difference: it
then ends no later than one that the last round covered.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import msgspec

from ..plugin import GroupId, Port
from .home.home import Home
from .messages import LeasesRenewed, Owed, RenewLeases

MISSED_MAX = 4_000
"""Invalidations per response. Leases that would add more are refused."""

SHORTEN_MAX_S = 0.2
"""With this, readers cause a third as many read rounds."""


class Renewal(msgspec.Struct):
    cacher: str
    request: RenewLeases
    respond: Callable[[LeasesRenewed], None]


class Batch:
    """The renewals of one turn, the homes that may serve them, and the rounds still `running`."""

    def __init__(self, renewals: list[Renewal]) -> None:
        self.renewals = renewals
        self.confirmed: dict[GroupId, Home] = {}
        self.running = 1
        self.shortened_us = 0


class Renewals:
    def __init__(self, port: Port, homes: Mapping[GroupId, Home]) -> None:
        self.count = 0
        self.waiting: list[Renewal] = []
        self._port = port
        self._homes = homes

    def add(
        self, cacher: str, request: RenewLeases, respond: Callable[[LeasesRenewed], None]
    ) -> None:
        self.count += 1
        self.waiting.append(Renewal(cacher, request, respond))

    def flush(self) -> None:
        batch, self.waiting = Batch(self.waiting), []
        clock = self._port.clock()
        groups = {group: None for one in batch.renewals for group in one.request.groups}
        homes = [h for group in groups if (h := self._homes.get(group)) and h.grants_leases()]
        late_s = clock - min([home.until for home in homes], default=clock)
        # The owner of a dirty line needs all the time that it can get.
        has_owners = any(home.directory.owners for home in homes)
        may_shorten = not has_owners or all(one.request.may_shorten for one in batch.renewals)
        # The lease of this node's cacher ends with the home's confirmation.
        is_own = bool(homes) and any(one.cacher == homes[0].own_cacher for one in batch.renewals)
        if 0 <= late_s < SHORTEN_MAX_S and may_shorten and not is_own:
            batch.shortened_us = int(late_s * 1.02e6) + 1
        for home in homes:
            if clock < home.until or batch.shortened_us:
                batch.confirmed[home.group] = home
            else:
                batch.running += 1
                home.read_barrier(partial(self._on_round, batch, home))
        self._on_round(batch, None, False)

    def _on_round(self, batch: Batch, home: Home | None, confirmed: bool) -> None:
        if home is not None and confirmed:
            batch.confirmed[home.group] = home
        batch.running -= 1
        if not batch.running:
            now = self._port.clock()
            homes = {n: one for n, one in batch.confirmed.items() if one.renews_leases()}
            for one in batch.renewals:
                one.respond(_renew(homes, one.cacher, one.request, now, batch.shortened_us))


def _renew(
    homes: Mapping[GroupId, Home], cacher: str, request: RenewLeases, now: float, shortened_us: int
) -> LeasesRenewed:
    """Only an existing session is renewed. The response carries what it has missed."""
    leases: list[tuple[int, int, int, Owed]] = []
    refused, room = [], MISSED_MAX
    for group in request.groups:
        home = homes.get(group)
        holder = home.directory.holders.get(cacher) if home is not None else None
        fits = holder is not None and len(holder.missed) <= room
        is_listed = home is not None and home.holder_list.admits(cacher)
        if not (home and holder and fits and is_listed and home.directory.renew_lease(holder, now)):
            refused.append(group)
            continue
        missed: Owed = ()
        if holder.missed:
            missed = tuple((*name, floor) for name, (_, floor) in holder.missed.items())
            room -= len(missed)
        leases.append((group, home.term, holder.session, missed))
    return LeasesRenewed(request.number, tuple(leases), tuple(refused), shortened_us)
