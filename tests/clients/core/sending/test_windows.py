"""A client holds back what the cluster cannot take yet."""

from collections import Counter

from coterie.bench.verification.simulation.counter import AddHere, ValueHere
from coterie.clients.core.core import Call
from coterie.clients.core.sending.window import Window, WindowSizes
from coterie.clients.errors import Busy, Indeterminate, Unavailable
from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.messages import LINEARIZABLE, Fill, LineGrants

from support.partition_harness import PartitionedCluster, TallyClient


def connect(**settings):
    client = TallyClient(PartitionedCluster(), **settings)
    client.add(1, 0)
    client.pass_time(0.01)
    client.cluster.requests.clear()
    return client


def flood(client, count, **fields):
    calls = [Call("tally", AddHere(1), group=1, **fields) for _ in range(count)]
    client.submit(*calls)
    client.exchange()
    return calls


def operations_sent(client):
    return sum(len(one.operations) for _, _, one in client.cluster.requests if one.group == 1)


def outcomes(calls):
    return Counter(type(call.result) for call in calls)


def slow_client():
    """Returns a client and a function that passes seconds, with a response every half second."""
    client = connect(window_sizes=WindowSizes(100, 100, 100))
    late = []
    client.lose_response = lambda *response: late.append(response) is None

    def run(seconds):
        for _ in range(2 * seconds):
            client.pass_time(0.5)
            while late:
                client.core.receive(*late.pop(0), client.now)
            client.exchange()

    return client, run


def test_a_slow_leader_gets_one_window_and_no_copies():
    client = connect()
    client.cluster.stuck.append(1)
    calls = flood(client, 3_000)
    client.pass_time(2.5)
    assert operations_sent(client) == 1_024
    assert type(client.add(2).result) is ValueHere, "another node has its own window"
    client.cluster.stuck.clear()
    client.pass_time(2)
    assert outcomes(calls) == {ValueHere: 3_000}
    assert client.cluster.total(1) == 3_000


def test_bulk_is_resent_soon_after_a_reconnect():
    client = connect()
    client.cluster.stuck.append(1)
    calls = flood(client, 500)
    client.cluster.stuck.clear()
    client.core.on_connected(client.cluster.leaders[1], client.now)
    client.pass_time(1.5)
    assert outcomes(calls) == {ValueHere: 500}


def test_held_calls_are_unavailable_in_an_outage():
    client = connect()
    client.lose = lambda *_: True
    calls = flood(client, 2_000, batched=True)
    client.pass_time(5.5)
    assert outcomes(calls) == {Indeterminate: 1_024, Unavailable: 976}


def test_calls_that_cannot_be_served_in_time_are_busy_and_not_applied():
    client, run = slow_client()
    calls = flood(client, 3_000)
    run(6)
    assert type(client.add(1).result) is Busy, "refused at once behind an old backlog"
    run(6)
    assert set(outcomes(calls)) == {ValueHere, Busy}
    assert outcomes(calls)[ValueHere] == client.cluster.total(1)


def test_a_batch_waits_as_long_as_the_cluster_makes_progress():
    client, run = slow_client()
    calls = flood(client, 3_000, batched=True)
    run(16)
    assert outcomes(calls) == {ValueHere: 3_000}


def test_a_window_halves_once_per_round_trip_and_grows_back():
    window = Window(WindowSizes())
    for _ in range(3):
        window.on_response(100, sent_at=0, slow_s=0.25, now=1)
    assert window.size == 512
    for _ in range(100):
        window.on_response(100, sent_at=1, slow_s=0.25, now=1.1)
    assert window.size == 2_048


def test_a_cacher_fetches_few_large_values_at_once_and_does_not_rush_them():
    cacher = Cacher("c", lambda: 0.0, lambda name: 1)
    cacher.open_lru("c")
    for _ in range(10):
        cacher.fetches.on_fill(1_000_000)
    for number in range(100):
        cacher.read(("c", str(number)), object(), 0.0)
    assert [len(request.fetches) for _, request in cacher.flush(0.0)] == [2]
    cacher.on_deadline(0.5)
    assert cacher.flush(0.5) == []


def test_a_cacher_fetches_fewer_values_at_once_while_they_are_slow():
    cacher = Cacher("c", lambda: 0.0, lambda name: 1)
    cacher.open_lru("c")
    for second in range(10):
        cacher.fetches.on_fill(100_000)
        cacher.fetches.adapt_window(sent_at=second, now=second + 1)
    for number in range(100):
        cacher.read(("c", str(number)), object(), 0.0)
    assert [len(request.fetches) for _, request in cacher.flush(0.0)] == [1]


def test_distance_alone_does_not_shrink_a_cachers_window():
    def fetched_at_once(*response_times_s):
        now = 0.0
        cacher = Cacher("c", lambda: now, lambda name: 1)
        cacher.open_lru("c")
        for turn, response_s in enumerate(response_times_s):
            cacher.read(("c", f"first {turn}"), object(), now)
            cacher.flush(now)
            now += response_s
            fill = Fill("c", f"first {turn}", LINEARIZABLE, cacher.number, 1, 1, bytes(16_000))
            cacher.granted(1, LineGrants(1, 1, cacher.number, (fill,)))
        for number in range(100):
            cacher.read(("c", str(number)), object(), now)
        return sum(len(request.fetches) for _, request in cacher.flush(now))

    assert fetched_at_once(*[0.4] * 6) == fetched_at_once(*[0.01] * 6) > 50
    assert fetched_at_once(0.01, *[0.4] * 5) == fetched_at_once(*[0.9] * 6) == 5
