"""Finds the connection behind each route of a ROUTER, and reports when a route opens and closes."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from .reconnect import Listener


class RouteTable:
    """A closed route stays known until its descriptor is used again, which bounds the table. Its
    last messages may be read after it has closed, and libzmq may reconnect under the same route."""

    def __init__(
        self,
        listener: Listener,
        on_opened: Callable[[bytes, int, str], None],
        on_closed: Callable[[bytes], None],
    ) -> None:
        """`on_opened` gets the route, its descriptor and its IP address."""
        self._router = listener.socket
        self._on_opened, self._on_closed = on_opened, on_closed
        self._routes: dict[int, bytes] = {}
        self._known: dict[bytes, tuple[int, str]] = {}
        """The descriptor and IP address of each of `_routes`."""
        self._open: dict[bytes, int] = {}
        self._router.known_routes, self._router.on_new_route = self._open, self._add
        listener.on_closed = self._close

    def is_open(self, route: bytes) -> bool:
        return route in self._open

    def descriptors(self) -> Mapping[bytes, int]:
        """The descriptor of each open route."""
        return self._open

    def address_of(self, route: bytes) -> str:
        return self._known.get(route, (0, ""))[1]

    def disconnect(self, route: bytes) -> None:
        monitor = self._router.monitor
        descriptor = self._open.get(route)
        if descriptor is not None and (connection := monitor.connection(descriptor)) is not None:
            monitor.disconnect(descriptor, connection)

    def _add(self, route: bytes, descriptor: int, address: str) -> None:
        monitor = self._router.monitor
        monitor.update()  # a message can overtake its connection's event
        if route in self._known:
            if monitor.connection(descriptor) is None:
                return
            del self._routes[self._known[route][0]]
        self._close(descriptor)
        self._known.pop(self._routes.get(descriptor, b""), None)
        self._routes[descriptor], self._known[route] = route, (descriptor, address)
        self._open[route] = descriptor
        self._on_opened(route, descriptor, address)
        if monitor.connection(descriptor) is None:
            self._close(descriptor)

    def _close(self, descriptor: int) -> None:
        route = self._routes.get(descriptor, b"")
        if self._open.pop(route, None) is not None:
            self._on_closed(route)
