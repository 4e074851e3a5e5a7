"""The limit that clients share when they do not read."""

from collections import Counter
from types import SimpleNamespace

import pytest

from coterie.bus.limits import send_limit
from coterie.protocols.allowances import Allowance

MIB = 2**20
MESSAGE = bytes(MIB)


def fill(limit, descriptor):
    """Connect, and return how many MiB can be sent."""
    route = b"%d" % descriptor
    limit.on_route(route, descriptor)
    sent = 0
    while sent < 1_000 and limit.send(route, MESSAGE):
        sent += 1
    return sent


@pytest.mark.parametrize("later", [0, 129 * MIB], ids=["closed", "read"])
def test_clients_share_one_limit_until_they_read_or_leave(later, monkeypatch):
    acked = dict.fromkeys(range(4), 1)
    monkeypatch.setattr(send_limit, "bytes_acked", acked.get)
    monkeypatch.setattr(send_limit, "_is_full", lambda descriptor: False)
    limit = send_limit.SendLimit(Counter(), lambda *_: True)
    assert [fill(limit, descriptor) for descriptor in range(3)] == [65, 32, 16]
    acked.update(dict.fromkeys(range(3), later))
    assert fill(limit, 3) == 65


def test_a_route_that_reconnects_keeps_its_limit_when_its_old_descriptor_is_reused(monkeypatch):
    monkeypatch.setattr(send_limit, "bytes_acked", lambda descriptor: 1)
    limit = send_limit.SendLimit(Counter(), lambda *_: True)
    for route, descriptor in (b"link", 1), (b"link", 2), (b"other", 1):
        limit.on_route(route, descriptor)
    assert sum(limit.send(b"link", MESSAGE) for _ in range(100)) == 65


@pytest.fixture
def small_node(monkeypatch):
    """Twenty clients share 8 MiB. `acked` has what each has acknowledged."""
    node = SimpleNamespace(now=0.0, acked=dict.fromkeys(range(20), 1), closed=[])
    monkeypatch.setattr(send_limit, "bytes_acked", node.acked.get)
    monkeypatch.setattr(send_limit, "monotonic", lambda: node.now)
    node.allowance = Allowance(8 * MIB - 100)
    node.limit = send_limit.SendLimit(
        Counter(), lambda *_: True, node.closed.append, allowance=node.allowance
    )
    for descriptor in node.acked:
        node.limit.on_route(b"%d" % descriptor, descriptor)
    return node


def test_the_use_is_what_clients_have_yet_to_acknowledge(small_node):
    assert small_node.limit.send(b"0", MESSAGE) and small_node.limit.send(b"1", MESSAGE)
    assert small_node.allowance.used() == pytest.approx(2 * MIB, abs=2)
    small_node.acked[0] += MIB
    assert small_node.allowance.used() == pytest.approx(MIB, abs=2)


def test_one_message_for_each_of_many_clients_stays_within_the_total(small_node):
    limit = small_node.limit
    assert sum(limit.send(b"%d" % number, MESSAGE) for number in range(20)) == 8
    assert limit.send(b"19", b"small")


def test_senders_wait_before_anything_is_dropped(small_node):
    limit = small_node.limit
    for number in range(4):
        limit.send(b"%d" % number, MESSAGE)
    assert not limit.can_send(b"0") and limit.can_send(b"4")
    for number in (4, 5):
        limit.send(b"%d" % number, MESSAGE)
    assert not limit.can_send(b"6")


def test_only_the_clients_that_read_nothing_lose_their_connections(small_node):
    limit = small_node.limit
    for number in range(7):
        limit.send(b"%d" % number, MESSAGE)
    assert not limit.can_send(b"7")
    small_node.now += send_limit.STALLED_S
    small_node.acked[0] += 1_000
    assert limit.can_send(b"7")
    assert small_node.closed == [b"%d" % number for number in range(1, 7)]


def test_modest_messages_pass_slow_readers_but_have_a_bound_too(small_node):
    limit, modest = small_node.limit, bytes(send_limit.MODEST_BYTES)
    limit.send(b"0", bytes(9 * MIB))
    assert limit.can_send(b"1", len(modest)) and not limit.can_send(b"1", MIB)
    assert sum(limit.send(b"%d" % number, modest) for number in range(1, 20)) == 8
