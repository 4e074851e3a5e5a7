"""A replica's records of idempotency keys."""

from unittest.mock import Mock

import msgspec
import pytest

from coterie.clients.core.topics import seen_keys
from coterie.protocols.common import scopes
from coterie.protocols.errors import Code
from coterie.protocols.mesi.messages import Increment
from coterie.protocols.plugin import Command
from coterie.protocols.queue.messages import Declare, Put, QueueSettings, Row, StoredRange
from coterie.protocols.queue.state import dedup
from coterie.protocols.queue.state.dedup import with_derived_ids
from coterie.protocols.replica import idempotency
from coterie.protocols.replica.restoring import restore

from support.control_group import ControlGroup
from support.queue_leader import Harness

ROWS = (Row(b"x"),) * 1_000


@pytest.fixture
def group():
    group = ControlGroup(group=1)
    send(group, "queue", Declare("q", QueueSettings()))
    return group


def send(group, plugin, operation, key=None, user=0):
    """Each copy comes from another client."""
    client, keys = scopes.scoped(user, 1 + len(group.log)), key and {1: key}
    ((result,),) = group.apply(
        Command(plugin, client, 0, 0, group.time_us, [1], [operation], (), keys)
    )
    return result


def incr(group, digest, step=0):
    return send(group, "mesi", Increment("c", "k", 1), (digest, step)).value


def test_the_steps_of_a_request_share_a_record_for_five_minutes(group):
    assert [incr(group, b"a", step) for step in (0, 1, 0, 1)] == [1, 2, 1, 2]
    assert len(group.replica.keyed.tables["mesi"].records) == 1
    group.time_us += 299_999_999
    assert incr(group, b"a") == 1
    group.time_us += 1
    group.tick()
    assert not group.replica.deadlines_pending()
    assert incr(group, b"a") == 3


def test_a_batch_takes_the_room_of_one_request_and_no_dedup_id(group, monkeypatch):
    monkeypatch.setattr(idempotency, "BYTES_MAX", 3_000)
    stored = [send(group, "queue", Put("q", ROWS, True), (b"%d" % n, 0)) for n in range(10)]
    again = send(group, "queue", Put("q", ROWS, True), (b"0", 0))
    assert again == StoredRange(stored[0].ids[0], 1_000)
    assert not group.replica.machines["queue"].queues["q"].dedup.entries


def test_a_put_from_before_the_upgrade_is_not_stored_again(group):
    digest, rows = bytes(range(16)), (*ROWS, Row(b"y", dedup_id="own"))
    first = send(group, "queue", Put("q", with_derived_ids(rows, digest), True))
    assert send(group, "queue", Put("q", rows, True), (b"scope" + digest, 0)) == first


def test_a_full_table_forgets_its_oldest_keys_and_says_so(group, monkeypatch):
    monkeypatch.setattr(idempotency, "BYTES_MAX", 600)
    status = group.replica.keyed.shortfall.status
    send(group, "queue", Put("q", ROWS, True), (b"put", 0))
    for digest in (b"a", b"b", b"c"):
        assert not status(group.time_us)
        group.time_us += 10_000_000
        incr(group, digest)
    assert status(group.time_us) == {"keys_forgotten": 1, "key_window_s": 20}
    assert status(group.time_us + 280_000_000)["key_window_s"] == 300
    assert [incr(group, b"b"), incr(group, b"a")] == [2, 4]
    assert type(send(group, "queue", Put("q", ROWS, True), (b"put", 0))) is StoredRange


def test_a_restored_replica_has_the_records_and_forgets_the_same(group, monkeypatch):
    monkeypatch.setattr(idempotency, "BYTES_MAX", 100_000)
    for number in range(400):
        incr(group, b"%d" % (number // 2), number)
        incr(group, b"other %d" % number)
    other = ControlGroup(group=1)
    restore(other.replica, group.replica.snapshot(1, 0, b""))
    other.log = group.log.copy()
    for one in (group, other):
        assert [incr(one, b"other 399"), incr(one, b"new")] == [800, 801]
    assert list(other.replica.snapshot(1, 0, b"")) == list(group.replica.snapshot(1, 0, b""))


def test_a_command_without_keys_has_its_released_form(group):
    (command,) = msgspec.msgpack.decode(group.log[0].payload)
    assert len(command) == 8


def test_a_subscriber_forgets_keys_by_age_and_by_number(monkeypatch):
    monkeypatch.setattr(seen_keys, "KEYS_MAX", 2)
    seen = seen_keys.SeenKeys()
    assert [seen.add(("t", b"a"), now) for now in (0, 299, 300)] == [True, False, True]
    assert all(seen.add(("t", digest), 300) for digest in (b"b", b"c", b"a"))


def test_a_put_with_derived_ids_finds_only_the_record_of_its_user(group):
    digest = bytes(range(16))
    key = scopes.scoped_digest(5, dedup.put_digest("q", digest)), 0
    first = send(group, "queue", Put("q", ROWS, True), key, user=5)
    again = Put("q", with_derived_ids(ROWS, digest), True)
    assert send(group, "queue", again, user=5) == first
    assert send(group, "queue", again, user=6).ids != first.ids


def test_a_dedup_id_that_is_pushed_out_is_reported(group, monkeypatch):
    monkeypatch.setattr(dedup, "DEDUP_MAX", 2)
    status = group.replica.keyed.shortfall.status
    for dedup_id in "abc":
        assert not status(group.time_us)
        group.time_us += 10_000_000
        send(group, "queue", Put("q", (Row(b"x", dedup_id=dedup_id),)))
    assert status(group.time_us) == {"keys_forgotten": 1, "key_window_s": 20}


def test_a_batch_does_not_decode_its_record_for_each_row(group, monkeypatch):
    monkeypatch.setattr(idempotency, "_decode_steps", Mock(wraps=idempotency._decode_steps))
    for digest, first in ((b"a", 1), (b"b", 51), (b"a", 1)):
        assert [incr(group, digest, step) for step in range(50)] == [*range(first, first + 50)]
    assert idempotency._decode_steps.call_count == 1


OPTIONS = [{"delay_us": 1}, {"ttl_us": 9**9}, {"priority": 1}, {"group": "g"}]
PUTS = [Put("q", (Row(b"x", **one),), True) for one in ({}, *OPTIONS, {"headers": (("a", "b"),)})]


def test_puts_with_one_key_and_other_options_are_other_requests(group):
    def put_all():
        return [tuple(send(group, "queue", put, (b"key", 0)).ids) for put in PUTS]

    first = put_all()
    assert len(set(first)) == len(PUTS) and put_all() == first


def test_a_record_from_before_version_8_answers_its_repeat(group):
    group.replica.moment.cluster_version = 7
    first = send(group, "queue", PUTS[1], (b"key", 0)).ids
    assert tuple(send(group, "queue", PUTS[2], (b"key", 0)).ids) == first, "as in that release"
    group.replica.moment.cluster_version = 8
    assert tuple(send(group, "queue", PUTS[1], (b"key", 0)).ids) == first


@pytest.mark.parametrize("is_committed", [True, False])
def test_a_repeated_put_needs_no_room(is_committed):
    leader = Harness(memory_bytes=1 << 20)
    leader.request(Declare("q", QueueSettings()))
    put = Put("q", (Row(bytes(600_000)),), True)
    for client, digest in enumerate((b"a", b"a", b"b"), 20):
        leader.port.request([put], client=client, keys={1: (digest, 0)})
        leader.turn(commit=is_committed)
    leader.rest()
    results = {request.client: result for request, (result,) in leader.port.responses}
    assert tuple(results[21].ids) == results[20].ids
    assert results[22].code is Code.FULL and not leader.plugin._keys_in_flight
