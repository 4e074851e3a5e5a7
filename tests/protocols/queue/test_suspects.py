"""A message that kills its consumers is isolated from the others."""

from __future__ import annotations

import pytest

from coterie.protocols.queue.messages import DONE, Configure, Declare, Peek, QueueSettings

from support.queue_leader import Harness, come, put
from support.queue_partition import SECOND, Partition


@pytest.mark.parametrize("max_deliveries", [2, 3, 5])
@pytest.mark.parametrize("prefetch", [1, 4, 100])
def test_only_the_poison_becomes_a_dead_letter(max_deliveries: int, prefetch: int) -> None:
    """A worker that receives the poison dies with all that it holds, and another starts."""
    partition, client, done = Partition(), 1, []
    partition.declare(max_deliveries=max_deliveries, visibility_us=SECOND)
    healthy = [b"%d" % number for number in range(20)]
    partition.put(*healthy[:2], b"poison", *healthy[2:])
    for _ in range(100):
        held = partition.lease(prefetch, client=client)
        if any(record.row.body == b"poison" for record in held):
            client += 1
        else:
            done += [record.row.body for record in held if not partition.settle("ack", record)]
        partition.pass_time(1.1)
    assert sorted(done) == sorted(healthy)
    assert [one.body for one in partition.query(Peek("q", 9, dead=True)).messages] == [b"poison"]
    assert client == 1 + max_deliveries


def test_a_lowered_limit_still_separates_the_poison_from_the_others() -> None:
    partition = Partition()
    partition.moment.cluster_version = 2
    partition.declare(max_deliveries=1_000_000, visibility_us=SECOND)
    partition.put(b"poison", b"healthy")
    for _ in range(3):
        assert partition.bodies() == [b"poison", b"healthy"]
        partition.pass_time(1.1)
    partition.moment.cluster_version = 3
    partition.apply(Configure("q", QueueSettings(visibility_us=SECOND, max_deliveries=2)))
    assert partition.bodies() == [b"poison", b"healthy"]
    for _ in range(2):
        partition.pass_time(1.1)
    assert partition.bodies() == [b"poison"]
    partition.pass_time(1.1)
    assert [one.body for one in partition.query(Peek("q", 9, dead=True)).messages] == [b"poison"]
    assert partition.bodies() == [b"healthy"]


def over_a_lowered_limit(*bodies: bytes) -> Partition:
    partition = Partition()
    partition.declare(max_deliveries=100, visibility_us=SECOND)
    partition.put(*bodies)
    for _ in range(3):
        for record in partition.lease(len(bodies)):
            partition.settle("nack", record)
    partition.apply(Configure("q", QueueSettings(visibility_us=SECOND, max_deliveries=2)))
    return partition


def test_late_nacks_do_not_renew_the_extra_delivery() -> None:
    partition = over_a_lowered_limit(b"slow")
    for _ in range(2):
        [record] = partition.lease()
        partition.pass_time(1.1)
        partition.settle("nack", record)
    assert [one.body for one in partition.query(Peek("q", 9, dead=True)).messages] == [b"slow"]


@pytest.mark.parametrize("verb", ["extend", "begin"])
def test_a_resumed_lease_does_not_use_up_the_extra_delivery(verb: str) -> None:
    partition = over_a_lowered_limit(b"poison", b"healthy")
    held = partition.lease(2)
    partition.pass_time(1.1)
    for record in held:
        assert partition.settle(verb, record, argument_us=SECOND) == DONE
    for _ in range(2):
        partition.pass_time(1.1)
    assert [len(partition.lease(2, client=client)) for client in (1, 2)] == [1, 1]


def test_a_resumed_suspect_is_still_kept_apart() -> None:
    partition = over_a_lowered_limit(b"poison", b"healthy")
    poison, _ = partition.lease(2)
    for _ in range(2):
        partition.pass_time(1.1)
    assert partition.settle("extend", poison, argument_us=SECOND) == DONE
    assert partition.twin().bodies() == partition.bodies() == []


def expire_twice(partition: Partition) -> None:
    for _ in range(2):
        assert partition.bodies(1) == [b"poison"], "the first redelivery is prompt"
        partition.pass_time(31)
    partition.pass_time(31)


@pytest.mark.parametrize(
    ("version", "order"), [(2, [b"poison", b"other"]), (3, [b"other", b"poison"])]
)
def test_a_suspect_goes_behind_the_others_from_version_3(version: int, order: list[bytes]) -> None:
    partition = Partition()
    partition.moment.cluster_version = version
    partition.declare()
    partition.put(b"poison", b"other")
    expire_twice(partition)
    assert partition.twin().bodies() == partition.bodies() == order


def test_only_an_excess_of_suspects_goes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.protocols.queue.state.store.SUSPECTS_MAX", 1)
    partition = Partition()
    partition.declare(max_deliveries=2)
    partition.put(b"a", b"b")
    partition.lease(2)
    partition.pass_time(31)
    partition.put(b"urgent", priority=1)
    order = [b"a", b"urgent", b"b"]
    assert [one.body for one in partition.query(Peek("q", 9)).messages] == order
    for replica in (partition.twin(), partition):
        assert [replica.bodies(1, client=client)[0] for client in (1, 2, 3)] == order


def test_a_suspect_stays_first_in_its_group() -> None:
    partition = Partition()
    partition.declare()
    partition.put(b"poison", b"next", group="g")
    partition.put(b"other")
    expire_twice(partition)
    assert partition.bodies() == [b"other", b"poison"]


def test_the_leader_gives_each_client_one_suspect_and_then_rests() -> None:
    env = Harness()
    env.request(Declare("q", QueueSettings(visibility_us=2 * SECOND, max_deliveries=2)))
    env.request(put(b"a", b"b", b"c"))
    come(env, credit=3, waiting=3)
    env.pass_time(2.5)
    env.rest()
    env.notified()
    come(env, 1, client=8, credit=3, waiting=3)
    come(env, 2, client=8, credit=3, waiting=3)
    come(env, 1, client=9, credit=3, waiting=3)
    assert env.notified() == [(8, 1, [b"a"]), (9, 1, [b"b"])]
