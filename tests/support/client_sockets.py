"""Finds a client's ZeroMQ sockets, whose context it shares with the other clients."""

from __future__ import annotations

from typing import Any


def sockets_of(driver: Any) -> list[Any]:
    found = [socket.raw for socket in driver._connections.sockets._sockets]
    assert found
    return found


def all_closed(sockets: list[Any]) -> bool:
    return all(socket.closed for socket in sockets)
