"""The connections that reach this node through a relay. Each has the route that it has there."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from ..limits.allowance import Allowance
from ..limits.send_limit import SendLimit
from ..liveness.incoming_peers import IncomingPeers
from .messages import CLOSED, Envelope, decode, encode


class RelayedClients:
    """Gets the messages of the relays' links, which arrive at the peer port. `send` takes a
    link's route and a message."""

    def __init__(
        self,
        send: Callable[[bytes, bytes], bool],
        incoming: IncomingPeers,
        counters: Counter[str],
        on_opened: Callable[[bytes, str], None],
        on_closed: Callable[[bytes], None],
        unsent: Allowance | None,
    ) -> None:
        self.links: dict[bytes, bytes] = {}
        """The route of each client's link."""
        self.requests: list[tuple[bytes, bytes]] = []
        """The (route, frame) pairs of this turn."""
        self._incoming, self._counters = incoming, counters
        self._on_opened, self._on_closed = on_opened, on_closed
        self._known_links: dict[bytes, None] = {}
        self.send_limit = SendLimit(counters, send, allowance=unsent)

    def receive(self, link: bytes, message: bytes) -> None:
        envelope = decode(message)
        if envelope is None:
            self._counters["body"] += 1
        elif envelope.frame == CLOSED:
            if self.links.get(envelope.route) == link:
                self.forget(envelope.route)
        elif link in self._known_links or self._add_link(link):
            is_new = envelope.route not in self.links
            self.links[envelope.route] = link
            if is_new:
                self._on_opened(envelope.route, envelope.address)
            self.requests.append((envelope.route, envelope.frame))

    def is_open(self, route: bytes) -> bool:
        link = self.links.get(route)
        return link is not None and self._incoming.descriptor(link) is not None

    def send(self, route: bytes, part: bytes) -> bool:
        return self.send_limit.send(self.links[route], encode(Envelope(route, part)))

    def forget(self, route: bytes) -> None:
        if self.links.pop(route, None) is not None:
            self._on_closed(route)

    def _add_link(self, link: bytes) -> bool:
        """Return False if it has closed. A new link also ends the clients of all closed ones."""
        descriptor = self._incoming.descriptor(link)
        if descriptor is None:
            return False
        for route in [route for route in self.links if not self.is_open(route)]:
            self.forget(route)
        self._known_links = dict.fromkeys((*self.links.values(), link))
        self.send_limit.on_route(link, descriptor)
        return True
