"""A user-space switch that drops and delays packets per one-way link. Needs only TUN, not netem.

It runs as a process whose argument is the descriptor of a control socket, over which it receives
each host's TUN device. The last two bytes of an IPv4 address are the host number. Packets beyond
`DELAYED_MAX` are dropped.
"""

from __future__ import annotations

import contextlib
import heapq
import json
import os
import random
import select
import socket
import sys
import time
from collections import Counter
from typing import Any, NamedTuple

PACKET_BYTES = 1 << 16
MESSAGE_BYTES = 1 << 18
DELAYED_MAX = 20_000
AT_ONCE = 64
"""Packets read from one host before serving the next."""


class Link(NamedTuple):
    """What happens to packets from one host to another."""

    cut: bool = False
    loss: float = 0.0
    delay_s: float = 0.0
    jitter_s: float = 0.0


WORKING = Link()


class Switch:
    """The forwarding logic, without I/O. `due` returns delayed packets as (host, packet)."""

    def __init__(self, source: random.Random) -> None:
        self.links: dict[tuple[int, int], Link] = {}
        self.delay_s = 0.0
        """Added to every link between two hosts that are not `nearby`."""
        self.nearby: set[int] = set()
        self.counts: Counter[str] = Counter()
        self._random = source
        self._delayed: list[tuple[float, int, int, bytes]] = []

    def take(self, packet: bytes, now: float) -> int | None:
        """Return the destination host, or None if the packet is dropped or delayed."""
        if len(packet) < 20 or packet[0] >> 4 != 4:
            return None
        sender = int.from_bytes(packet[14:16], "big")
        to = int.from_bytes(packet[18:20], "big")
        link = self.links.get((sender, to), WORKING)
        far = sender not in self.nearby and to not in self.nearby
        delay_s = link.delay_s + (self.delay_s if far else 0.0)
        if link.cut:
            self.counts["cut"] += 1
            return None
        if link.loss and self._random.random() < link.loss:
            self.counts["lost"] += 1
            return None
        if delay_s or link.jitter_s:
            if len(self._delayed) >= DELAYED_MAX:
                self.counts["lost"] += 1
                return None
            self.counts["delayed"] += 1
            at = now + delay_s + self._random.random() * link.jitter_s
            heapq.heappush(self._delayed, (at, self.counts["delayed"], to, packet))
            return None
        self.counts["passed"] += 1
        return to

    def due(self, now: float) -> list[tuple[int, bytes]]:
        found = []
        while self._delayed and self._delayed[0][0] <= now:
            _, _, to, packet = heapq.heappop(self._delayed)
            found.append((to, packet))
        return found

    def wait_s(self, now: float) -> float | None:
        """Seconds until the next delayed packet is due, or None."""
        return max(self._delayed[0][0] - now, 0.0) if self._delayed else None


def serve(control: socket.socket) -> None:
    """Switch packets until the other end of `control` is closed."""
    switch = Switch(random.Random())
    devices: dict[int, int] = {}
    poll = select.epoll()
    poll.register(control.fileno(), select.EPOLLIN)
    while True:
        wait_s = switch.wait_s(time.monotonic())
        for descriptor, _ in poll.poll(wait_s):
            if descriptor == control.fileno():
                if not _handle_control(control, switch, devices, poll):
                    return
            else:
                _pass_on(descriptor, switch, devices)
        for to, packet in switch.due(time.monotonic()):
            _write(devices.get(to), packet)


def _pass_on(descriptor: int, switch: Switch, devices: dict[int, int]) -> None:
    now = time.monotonic()
    for _ in range(AT_ONCE):
        try:
            packet = os.read(descriptor, PACKET_BYTES)
        except OSError:
            return  # drained, or the host is being removed
        to = switch.take(packet, now)
        if to is not None:
            _write(devices.get(to), packet)


def _write(device: int | None, packet: bytes) -> None:
    if device is not None:
        with contextlib.suppress(OSError):  # full or being removed: drop the packet
            os.write(device, packet)


def _handle_control(
    control: socket.socket, switch: Switch, devices: dict[int, int], poll: select.epoll
) -> bool:
    """Handle one control message and reply with the counts. Return False at end of input."""
    data, descriptors, _, _ = socket.recv_fds(control, MESSAGE_BYTES, 1)
    if not data:
        return False
    message: dict[str, Any] = json.loads(data)
    if "host" in message:
        (device,) = descriptors
        os.set_blocking(device, False)
        devices[message["host"]] = device
        poll.register(device, select.EPOLLIN)
    if "gone" in message:
        device = devices.pop(message["gone"])
        poll.unregister(device)
        os.close(device)
    if "delay_s" in message:
        switch.delay_s, switch.nearby = message["delay_s"], set(message["nearby"])
    if "links" in message:
        switch.links = {(a, b): Link(*link) for a, b, link in message["links"]}
    control.send(json.dumps(switch.counts).encode())
    return True


if __name__ == "__main__":
    serve(socket.socket(fileno=int(sys.argv[1])))
