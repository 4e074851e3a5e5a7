"""What a third-party plugin stores can be read back, and its errors are not called damage."""

import pytest
from msgspec.msgpack import encode

from coterie.nodes.engine.assembly import replicas_of
from coterie.protocols.plugin import Cancel, Command, Failure, Result
from coterie.protocols.plugin_hosting.faults import PluginError
from coterie.protocols.plugin_hosting.replica_plugins import plugins_of
from coterie.protocols.plugin_hosting.round_trip import RoundTrip
from coterie.protocols.records import COMMANDS, Configuration, Entry
from coterie.protocols.replica.commands import CommandCodec, EncodedResult
from coterie.protocols.replica.replica import leader_command
from coterie.protocols.replica.restoring import restore
from coterie.protocols.replica.snapshot import ITEM_BYTES_MAX
from coterie.protocols.versions import CLUSTER

from support.rows_plugin import Expire, Number, Put, Rows, Table, Unlisted


class Members(Result, frozen=True, tag=6):
    members: set[int]


class Plugin(Rows):
    messages = (*Rows.messages, Members)


CODEC = CommandCodec({"rows": Plugin.messages})
MISTYPED = [Number(None), Number(1.5), Number(1, (1,)), Failure("text")]


def configuration(version):
    return encode(Configuration(1, (), ((CLUSTER, version), ("rows", 1))))


def new(version=6):
    replica = replicas_of([Plugin()]).make(1)
    replica.configure(configuration(version))
    return replica


def table(replica):
    return plugins_of(replica).machine("rows")


def put(replica, result):
    table(replica).put = lambda *_: result
    payload = CODEC.encode([Command("rows", 7, 0, 0, 9, [1], [Put("a")])])
    return replica.apply(Entry(replica.applied + 1, 1, 0, COMMANDS, payload))[0][0]


def saved(replica):
    return list(replica.snapshot(1, 0, b""))


@pytest.mark.parametrize("version", [5, 6])
@pytest.mark.parametrize("result", [*MISTYPED, None, Unlisted(), Number(object())])
def test_a_restored_replica_stays_equal_after_an_invalid_result(version, result):
    replica, copy = new(version), new(version)
    put(replica, result)
    restore(copy, saved(replica))
    assert saved(copy) == saved(replica)
    put(replica, result)
    put(copy, result)
    assert saved(copy) == saved(replica)


@pytest.mark.parametrize("result", MISTYPED)
def test_a_result_is_stored_as_older_nodes_store_it_until_the_upgrade(result):
    for version in (5, 6):
        put(replica := new(version), result)
        assert (encode(result) in b"".join(saved(replica))) is (version == 5)


def test_a_stored_result_does_not_follow_the_state_that_it_shares():
    put(replica := new(), Number(1, scores := [1.0]))
    scores.clear()
    assert put(replica, None) == Number(1, (1.0,))


def test_a_mistyped_entry_is_read_as_its_leader_applied_it():
    (command,) = new().codec.decode(CODEC.encode([leader_command("rows", [Expire(None)])]))
    assert RoundTrip("rows", Rows.messages).decode(command.operations[0]) == Expire(None)


def test_the_order_of_a_set_in_a_result_is_saved_but_not_compared():
    replica, other, copy = new(), new(), new()
    put(replica, result := Members({0, 8}))
    put(other, result)
    other.windows[7].responses[1] = EncodedResult(
        "rows", encode(Members((8, 0)))
    )  # as another process may order it
    assert (
        len({b"".join(one.snapshot(1, 0, b"", to_compare=True)) for one in (replica, other)}) == 1
    )
    other.windows[7].responses[1] = EncodedResult("rows", encode(Members((2, 1))))
    restore(copy, saved(other))
    assert saved(copy) == saved(other)
    seen = [put(copy, None)]
    table(copy).cancel = lambda _, result: seen.append(result)
    payload = CODEC.encode([Command("rows", 7, 0, 0, 9, [2], [Cancel(1)])])
    copy.apply(Entry(copy.applied + 1, 1, 0, COMMANDS, payload))
    assert seen == [Members({1, 2})] * 2


def chunks_of(table):
    yield encode(table.rows)


@pytest.mark.parametrize("snapshot", [chunks_of, lambda self: iter(chunks_of(self))])
def test_a_snapshot_method_that_yields_saves_the_state_of_its_entry(monkeypatch, snapshot):
    monkeypatch.setattr(Table, "snapshot", snapshot)
    replica, copy = new(), new()
    stream = replica.snapshot(1, 0, b"")
    table(replica).rows["later"] = 1
    restore(copy, stream)
    assert not table(copy).rows


def test_a_state_in_one_large_chunk_restores():
    replica, copy = new(), new()
    table(replica).rows = {"a" * (9 << 20): 1}
    restore(copy, pieces := saved(replica))
    assert copy.size() == 1 and max(map(len, pieces)) <= ITEM_BYTES_MAX


@pytest.mark.parametrize(
    ("hook", "broken"),
    [
        ("restore", lambda *_: {}[1]),
        ("restored", lambda _: {}[1]),
        ("snapshot", lambda _: {}[1]),
        ("snapshot", lambda _: None),
        ("snapshot", lambda _: ["text"]),
    ],
)
def test_an_error_in_saving_or_loading_names_the_plugin(monkeypatch, hook, broken):
    monkeypatch.setattr(Table, hook, broken)
    with pytest.raises(PluginError, match=f"'rows' failed in {hook}: .*data is intact"):
        restore(new(5), saved(new(5)))
