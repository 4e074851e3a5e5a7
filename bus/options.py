"""ZeroMQ socket options, in one place; the reasons stand beside them.

The law: a connection may end at any moment, and the process goes on. libzmq (4.3.5) aborts it where

- a connection with ZMTP heartbeats ends while its receive queue is full (`!_io_error`, libzmq
  issue 4364; `_input_stopped`, 3937). So there are none: TCP sees who has fallen silent.
- a socket that connected with IMMEDIATE loses its connection between the reading of two parts of a
  message (`!_more`). So a SUB, which reads topic and frame, goes without that option, and a DEALER
  is sent messages of one part only (`bundle.py`).
"""

from __future__ import annotations

import zmq

from .loop_socket import RawContext, RawSocket


def new_socket(
    context: RawContext,
    kind: int,
    endpoint: str,
    *,
    max_bytes: int,
    send_queue: int = 1000,
    receive_queue: int = 1000,
) -> RawSocket:
    """An unconnected socket for an endpoint, with every option set. Queues count messages."""
    raw: RawSocket = context.socket(kind)
    for option, value in (
        (zmq.LINGER, 0),  # a closing node owes nobody a frame; the default would wait for ever
        (zmq.IMMEDIATE, int(kind == zmq.DEALER)),  # nothing grows stale for who is not there
        (zmq.MAXMSGSIZE, max_bytes),  # a larger frame disconnects its sender
        (zmq.SNDHWM, send_queue),
        (zmq.RCVHWM, receive_queue),
        (zmq.TCP_KEEPALIVE, 1),  # half-open connections after a power cut: idle ones end in 3 s
        (zmq.TCP_KEEPALIVE_IDLE, 1),
        (zmq.TCP_KEEPALIVE_INTVL, 1),
        (zmq.TCP_KEEPALIVE_CNT, 2),
        (zmq.TCP_MAXRT, 3000),  # and so do those with bytes under way (Linux)
        (zmq.HANDSHAKE_IVL, 3000),  # who connects and says nothing
        (zmq.CONNECT_TIMEOUT, 2000),
        (zmq.RECONNECT_IVL, 50),
        (zmq.RECONNECT_IVL_MAX, 1000),
        (zmq.BACKLOG, 1024),  # everybody reconnects at once after a restart
        (zmq.IPV6, int("[" in endpoint)),
    ):
        raw.set(option, value)
    return raw
