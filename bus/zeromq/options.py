"""ZeroMQ socket options.

They avoid two cases in which libzmq 4.3.5 aborts the process on a disconnect:

- A connection with ZMTP heartbeats closes while its receive queue is full (`!_io_error`, libzmq
  issue 4364; `_input_stopped`, 3937). We use TCP keepalive instead. `monitor.py` deals with the
  other end's heartbeats.
- A socket with IMMEDIATE disconnects between two parts of a message (`!_more`). The option stays
  off, and `reconnect.py` tracks whether a socket is connected.
"""

from __future__ import annotations

import contextlib
from typing import Any, TypeAlias

import zmq

RawContext: TypeAlias = "zmq.Context[Any]"
RawSocket: TypeAlias = "zmq.Socket[Any]"

ZERO_COPY_RECV = 10
"""A context option of zmq_ctx_set(3). It is a draft, so pyzmq has no name for it."""

HANDSHAKE_S = 3

CLIENT_IDLE_S = 4
"""How long a node leaves a client's idle connection without a TCP keepalive probe. Probing
thousands every second is costly. But after a cut link, a client may need its dead connection's
descriptor before its session ends."""


def copy_small_messages(context: RawContext) -> None:
    """Make a received message take only its own size. Call it before the context has sockets.

    By default, each one pins the 18 KB buffer that it was read into (libzmq issue 2830). A slow
    node can have hundreds of them waiting from each client.
    """
    with contextlib.suppress(zmq.ZMQError):  # libzmq before 4.2.5 lacks the option.
        context.set(ZERO_COPY_RECV, 0)


def new_socket(
    context: RawContext,
    kind: int,
    endpoint: str,
    *,
    max_bytes: int,
    send_queue: int = 1000,
    receive_queue: int = 1000,
    idle_s: int = 1,
) -> RawSocket:
    """An unconnected socket for an endpoint, with every option set. Queues count messages.
    A dead connection ends after `idle_s` and two probes."""
    raw: RawSocket = context.socket(kind)
    for option, value in (
        (zmq.LINGER, 0),  # the default would block close forever
        (zmq.MAXMSGSIZE, max_bytes),  # a larger frame disconnects its sender
        (zmq.SNDHWM, send_queue),
        (zmq.RCVHWM, receive_queue),
        (zmq.TCP_KEEPALIVE, 1),  # half-open connections after a power cut: idle ones end
        (zmq.TCP_KEEPALIVE_IDLE, idle_s),
        (zmq.TCP_KEEPALIVE_INTVL, 1),
        (zmq.TCP_KEEPALIVE_CNT, 2),
        (zmq.TCP_MAXRT, (idle_s + 2) * 1000),  # likewise with unacknowledged data (Linux)
        (zmq.HANDSHAKE_IVL, HANDSHAKE_S * 1000),  # drop connections that stay silent
        (zmq.CONNECT_TIMEOUT, 2000),
        (zmq.BACKLOG, 1024),  # everybody reconnects at once after a restart
        (zmq.IPV6, int("[" in endpoint)),
    ):
        raw.set(option, value)
    # ZMTP 1.0 has no signature, so libzmq would read HTTP, TLS or any other bytes as messages.
    # With a domain it closes whatever is not ZMTP 3. Without keys, that needs no ZAP handler.
    raw.set(zmq.ZAP_DOMAIN, b"coterie")
    return raw


def connect(raw: RawSocket, address: str) -> None:
    """Connect to an address from `resolver.addresses`."""
    raw.set(zmq.IPV6, int("[" in address))
    raw.connect(address)
