"""Resolves host names in the background, so that ZeroMQ is only given addresses.

libzmq resolves names on its I/O thread, where one slow lookup stalls every socket. Here each lookup
has its own daemon thread, and callers poll a cache. All functions are thread-safe.
"""

from __future__ import annotations

import functools
import ipaddress
import logging
import os
import re
import signal
import socket
import time
import weakref
from collections.abc import Collection

from ..timers import monotonic
from ..unpatched import unpatched

FRESH_S = 0.5
"""Using an older result starts another lookup."""

POLL_S = 0.01
ENDPOINTS_MAX = 1024
_NUMERIC = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV

logger = logging.getLogger("coterie.dns")

running: set[_Name] = set()
"""The names that have a thread."""

_names: weakref.WeakSet[_Name] = weakref.WeakSet()


class _Name:
    """The addresses of one endpoint. At most one lookup runs at a time."""

    def __init__(self, host: str, port: str) -> None:
        self.addresses: tuple[str, ...] = ()
        self.lookup = unpatched("_thread", "allocate_lock")()
        self.failing = False
        self._host, self._port = host, port
        self._stale_at = 0.0
        _names.add(self)
        if host == "localhost":  # RFC 6761, section 6.3
            self._update(["127.0.0.1", "[::1]"])
            self._stale_at = float("inf")

    def refresh(self) -> None:
        if monotonic() >= self._stale_at and self.lookup.acquire(blocking=False):
            running.add(self)
            try:
                unpatched("_thread", "start_new_thread")(self._look_up, ())
            except RuntimeError:  # out of threads, or the interpreter is exiting
                running.discard(self)
                self.lookup.release()

    def _look_up(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # leave them to main
        try:
            found = unpatched("socket", "getaddrinfo")(self._host, None, type=socket.SOCK_STREAM)
            hosts = (unpatched("socket", "getnameinfo")(row[4], _NUMERIC)[0] for row in found)
            self._update(sorted({f"[{host}]" if ":" in host else host for host in hosts}))
            self.failing = False
        except (OSError, UnicodeError) as error:
            if getattr(error, "errno", None) == socket.EAI_NONAME:  # not a mere DNS outage
                self.addresses = ()
            if not self.failing:
                cause = getattr(error, "strerror", None) or "it is not a valid name"
                logger.warning(
                    "cannot resolve the host in %s:%s: %s", self._host, self._port, cause
                )
            self.failing = True
        finally:
            self._stale_at = monotonic() + FRESH_S
            running.discard(self)
            self.lookup.release()

    def _update(self, hosts: list[str]) -> None:
        new = [f"tcp://{host}:{self._port}" for host in hosts]
        self.addresses = tuple(dict.fromkeys([a for a in self.addresses if a in new] + new))


@functools.lru_cache(ENDPOINTS_MAX)
def _name(endpoint: str) -> _Name | None:
    match = re.fullmatch(r"tcp://([^\W_][\w.-]*):(\d+)", endpoint)
    return _Name(match[1], match[2]) if match and not is_ip(match[1]) else None


def after_fork() -> None:
    """Running lookups do not survive a fork. The addresses stay, because DNS may be down."""
    for name in _names:
        name.lookup = unpatched("_thread", "allocate_lock")()
    running.clear()


os.register_at_fork(after_in_child=after_fork)


def addresses(endpoint: str) -> tuple[str, ...]:
    """The known numeric forms of an endpoint, best first; initially IPv4 comes before IPv6."""
    name = _name(endpoint)
    if name is None:
        return (endpoint,)
    name.refresh()
    return name.addresses


def pending(endpoint: str) -> bool:
    """Whether a lookup is running."""
    name = _name(endpoint)
    return name is not None and name.lookup.locked()


def wait_for_any(endpoints: Collection[str], deadline: float) -> None:
    """Block until one endpoint has an address or every lookup has failed, or a monotonic time."""
    while not any([addresses(endpoint) for endpoint in endpoints]):  # noqa: C419  (starts them all)
        if not any(n and n.lookup.locked() and not n.failing for n in map(_name, endpoints)):
            return
        if monotonic() >= deadline:
            return
        time.sleep(POLL_S)


def demote(endpoint: str, address: str) -> None:
    """Try the endpoint's other addresses before this one, which could not be reached."""
    if name := _name(endpoint):
        name.addresses = tuple(sorted(name.addresses, key=lambda known: known == address))
        name.refresh()


def is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True
