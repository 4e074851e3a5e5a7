"""Seeded traffic of the programs that connect to a node's port by mistake."""

from __future__ import annotations

import contextlib
import random
import socket
import struct

from .mutation import mutate

_BROWSER = b"GET / HTTP/1.1\r\nHost: localhost\r\nCookie: id=" + b"eyJ1c2Vy" * 80 + b"\r\n\r\n"
_PROXY_1 = b"PROXY TCP4 192.0.2.1 192.0.2.2 56324 7001\r\n"
_PROXY_2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\2\1\xc0\0\2\2\xdc\x04\x1b\x59"
_SIGNATURE = b"\xff" + bytes(8) + b"\x7f"


def _zeromq(socket_type: bytes, mechanism: bytes = b"NULL") -> bytes:
    """Another ZeroMQ application: a greeting, a handshake, a heartbeat and messages (RFC 37)."""
    ready = b"\5READY\x0bSocket-Type" + len(socket_type).to_bytes(4) + socket_type
    greeting = _SIGNATURE + b"\3\1" + mechanism.ljust(52, b"\0")
    return greeting + bytes((4, len(ready))) + ready + b"\4\7\4PING\0\0" + b"\1\0\0\5hello" * 3


OTHER_PROTOCOLS = {
    "browser": _BROWSER,
    "upload": b"POST /v1/x HTTP/1.1\r\nHost: x\r\nContent-Length: 9999\r\n\r\n" + b"{}" * 2_000,
    "HTTP check": b"OPTIONS / HTTP/1.0\r\n\r\n",
    "HTTP/2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0",
    "TLS": b"\x16\3\1\2\0\1\0\1\xfc\3\3" + random.Random(0).randbytes(506),
    "redis-cli": b"*2\r\n$7\r\nCOMMAND\r\n$4\r\nDOCS\r\n" + b"*1\r\n$4\r\nPING\r\n" * 30,
    "SSH": b"SSH-2.0-OpenSSH_9.2\r\n",
    "PostgreSQL": b"\0\0\0\x08\x04\xd2\x16\x2f",
    "AMQP": b"AMQP\0\0\x09\1",
    "PROXY 1": _PROXY_1 + _zeromq(b"DEALER"),
    "PROXY 2": _PROXY_2 + _zeromq(b"DEALER"),
    "ZMTP 2": _SIGNATURE + b"\1\5\0\0" + b"\0\5hello" * 3,
}
"""What each sends first."""

_SAMPLES = (
    b"",  # a TCP check
    *OTHER_PROTOCOLS.values(),
    *(_zeromq(kind) for kind in (b"DEALER", b"REQ", b"ROUTER", b"SUB", b"XSUB", b"PUB", b"PUSH")),
    *(_zeromq(b"DEALER", mechanism) for mechanism in (b"PLAIN", b"CURVE")),
)

RESPONSE_WAIT_S = 0.002


def send_stray(connection: socket.socket, source: random.Random) -> None:
    """Send a sample, damaged or not. Then close, reset or half-close the connection, or leave it
    open. The caller closes it in the end."""
    data = source.choice(_SAMPLES)
    if source.random() < 0.5:
        data = mutate(data, source, _SAMPLES)
    cut = source.randint(0, len(data))
    waits = source.random() < 0.5
    ending = source.choice(("close", "reset", "half-close", "stay"))
    connection.settimeout(RESPONSE_WAIT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for part in (data[:cut], data[cut:]):
        with contextlib.suppress(OSError):  # The node may be silent, or hang up.
            connection.sendall(part)
            while waits and connection.recv(1 << 16):
                pass
    with contextlib.suppress(OSError):
        if ending == "reset":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        if ending == "half-close":
            connection.shutdown(socket.SHUT_WR)
        elif ending != "stay":
            connection.close()
