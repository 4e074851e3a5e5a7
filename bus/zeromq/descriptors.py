"""Keeps file descriptors free for a node's storage, peers and health checks.

The kernel always hands out the lowest free descriptor. So a connection whose descriptor is at or
above a *ceiling* proves that all below are in use, by whatever, and refusing such connections keeps
the rest free without any counting.
"""

from __future__ import annotations

import _socket
import contextlib
import os
import resource
import socket
import sys
from collections.abc import Iterator
from typing import Any

import zmq

from .exhaustion import is_exhaustion
from .options import RawContext

RESERVE_MAX = 256
"""The reserve is a quarter of the limit, up to this."""

FOR_CLIENTS, FOR_HTTP, FOR_PEERS = 1.0, 0.75, 0.5
"""The part of the reserve that each kind of connection must leave free."""

NONE_FREE = sys.maxsize
CONTEXT_DESCRIPTORS = 12
"""Twice what a context and its first socket take."""


def limit() -> int:
    """The soft limit, which can change while the process runs."""
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return NONE_FREE if soft == resource.RLIM_INFINITY else soft


def ceiling(kept: float) -> int:
    """The lowest descriptor that a connection may not have."""
    total = limit()
    return total - int(kept * min(RESERVE_MAX, total // 4))


def lowest_free() -> int:
    """The descriptor that the next connection would get, or `NONE_FREE`."""
    try:
        descriptor = os.open(os.devnull, os.O_RDONLY)
    except OSError as error:
        return NONE_FREE if is_exhaustion(error) else 0
    os.close(descriptor)
    return descriptor


def new_context(sockets_max: int = 1_023) -> RawContext:
    """A started context. Raises `zmq.ZMQError` if descriptors are short, because libzmq would abort
    the process when it fails to create a poller (`epoll_t::epoll_t`)."""
    try:
        with contextlib.ExitStack() as held:
            for _ in range(CONTEXT_DESCRIPTORS):
                held.callback(os.close, os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        if is_exhaustion(error):
            raise zmq.ZMQError(error.errno) from error
    context: RawContext = zmq.Context()
    context.set(zmq.MAX_SOCKETS, min(sockets_max, int(context.get(zmq.SOCKET_LIMIT))))
    context.socket(zmq.PAIR).close()
    return context


@contextlib.contextmanager
def borrowed(descriptor: int) -> Iterator[Any]:
    """A socket object for a descriptor of libzmq's. It takes no descriptor, even under gevent."""
    wrapper = _socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, descriptor)
    try:
        yield wrapper
    finally:
        wrapper.detach()
