"""Lets a new home serve as soon as no earlier lease can be in use.

Once it has applied the log, it asks each listed cacher (`holder_list.py`) to renounce its lease.
If all do, only the previous home's own confirmation is left to wait for. A cacher that is silent,
has a dirty line or is of an older release does not answer, and the home waits for a full lease.
"""

from __future__ import annotations

from ... import features
from ...plugin import FOREVER
from ..messages import LineGrants
from ..timing import RENOUNCED_TAKEOVER_S
from .backend import Host
from .holder_list import route_of
from .outbox import Send

ASK_S = 0.03
"""The interval between requests. A client may have to find this home before it can answer."""


class Takeover:
    def __init__(self, home: Host, send: Send) -> None:
        port = home.port
        self.due_at = (
            port.now() if port.moment(home.group).supports(features.LISTED_HOLDERS) else FOREVER
        )
        self._home = home
        self._send = send
        self._earliest = port.clock() + RENOUNCED_TAKEOVER_S
        self._owing: dict[str, None] | None = None
        """None until the log is applied."""
        self._has_ended = False

    def flush(self, now: float) -> None:
        """Call it once `due_at` has come."""
        home, self.due_at = self._home, FOREVER
        if self._owing is None:
            home.read_barrier(self._on_log_applied)
        elif self._owing:
            self.due_at = now + ASK_S
            for cacher in list(self._owing):
                request = LineGrants(home.term, renounce=True)
                self._send(home.group, route_of(cacher), cacher, request)
        else:
            home.serving_at = min(home.serving_at, self._earliest)

    def _on_log_applied(self, confirmed: bool) -> None:
        listed = self._home.machine.listed
        if confirmed and listed is not None and not self._has_ended:
            self._owing = dict(listed)
            self.flush(self._home.port.now())

    def on_renounced(self, cacher: str, term: int) -> None:
        if term == self._home.term and self._owing and cacher in self._owing:
            del self._owing[cacher]
            if not self._owing:
                self.flush(self._home.port.now())

    def end(self) -> None:
        """Ask no more, and leave `serving_at` as it is."""
        self.due_at, self._owing, self._has_ended = FOREVER, None, True
