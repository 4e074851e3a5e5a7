"""A node lets a stream of renewals gather between its turns, and merges a worker's starts."""

from types import SimpleNamespace

import pytest

from coterie.nodes.engine.assembly import bus_codec
from coterie.nodes.monitoring.counters import Counters
from coterie.nodes.plugins import installed
from coterie.nodes.server.receiver import GATHER_MAX_S, Receiver
from coterie.protocols.mesi.messages import RenewLeases
from coterie.protocols.queue.messages import Peek, Started
from coterie.protocols.session.messages import KeepAliveRequest

RENEWAL = KeepAliveRequest(keep_alive=True, linger_us=250_000)
POLL = KeepAliveRequest(keep_alive=True)


def pauses(*arrivals, plugin="session"):
    """Take a turn for each (time, request), and return how long the socket was paused."""
    codec, waiting, paused, served = bus_codec(installed(external=False)), [], [], []
    sockets = SimpleNamespace(
        receive_peers=lambda _: [],
        receive_published=lambda _: [],
        receive_clients=lambda _: [waiting.pop()],
        pause_clients=paused.append,
    )
    engine = SimpleNamespace(
        identity=SimpleNamespace(cluster=7), on_request=served.append, fan_out=lambda _: 0
    )
    receiver = Receiver(codec, sockets, Counters(), float)
    for at, request in arrivals:
        waiting.append((b"a", codec.encode_request(plugin, 7, 1, 1, 0, 0, 0, [1], [request])[0]))
        receiver.receive(engine, at)
    assert len(served) == len(arrivals)
    return paused


def test_a_stream_of_renewals_gathers():
    times = (0.0, 0.001, 0.001 + GATHER_MAX_S, 0.002 + 2 * GATHER_MAX_S)
    assert pauses(*((at, RENEWAL) for at in times)) == [GATHER_MAX_S] * 3


def test_one_clients_renewals_delay_nothing():
    assert pauses(*((number / 3, RENEWAL) for number in range(9))) == []


@pytest.mark.parametrize(("idle_s", "expected"), [(0.005, []), (0.1, [0.01])])
def test_a_caller_is_delayed_by_at_most_a_tenth_of_the_time_since_the_last(idle_s, expected):
    found = pauses((0.0, POLL), (idle_s - 0.0001, RENEWAL), (idle_s, RENEWAL))
    assert found == pytest.approx(expected)


@pytest.mark.parametrize(("is_awaited", "expected"), [(False, [GATHER_MAX_S]), (True, [])])
def test_a_lease_renewal_gathers_unless_a_reader_waits_for_it(is_awaited, expected):
    renewal = RenewLeases(1, (1,), is_awaited)
    assert pauses((0.0, renewal), (0.001, renewal), plugin="mesi") == expected


def test_consecutive_starts_of_one_worker_share_a_request():
    codec, served = bus_codec(installed(external=False)), []
    sent = [
        (b"a", 1, Started("q", 1, 1)), (b"a", 1, Started("q", 2, 2)), (b"a", 1, Peek("q")),
        (b"a", 1, Started("q", 3, 3)), (b"b", 1, Started("q", 4, 4)), (b"b", 2, Started("q", 5, 5)),
    ]  # fmt: skip
    frames = [
        (route, codec.encode_request("queue", 7, 1, 0, group, 0, 0, [0], [query])[0])
        for route, group, query in sent
    ]
    sockets = SimpleNamespace(
        receive_peers=lambda _: [], receive_published=lambda _: [], receive_clients=lambda _: frames
    )
    engine = SimpleNamespace(
        identity=SimpleNamespace(cluster=7), on_request=served.append, fan_out=lambda _: 0
    )
    assert Receiver(codec, sockets, Counters(), float).receive(engine, 0.0) == len(sent)
    assert [len(request.sequences) for request in served] == [2, 1, 1, 1, 1]
    assert [one for request in served for one in request.operations] == [one[2] for one in sent]
