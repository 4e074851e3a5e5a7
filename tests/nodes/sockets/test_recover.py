"""`coterie recover` on the directories of real nodes."""

import json
import re
import shutil
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from coterie.nodes import identity
from coterie.nodes.admin.status import collect
from coterie.nodes.cli.recover import recover
from coterie.nodes.storage.disk import FileDisk
from coterie.nodes.storage.jump import PARTITION_NUMBER_MAX, RISE
from coterie.nodes.storage.log import Log
from coterie.nodes.storage.verify import verify_log, verify_snapshot
from coterie.protocols.raft.consensus.membership import encode
from coterie.protocols.records import (
    CONFIGURATION,
    NOOP,
    Configuration,
    DropRecord,
    Entry,
    EntryRecord,
    StateRecord,
)

from support.clusters import new_cluster
from support.ports import free_base
from support.processes import until

pytestmark = pytest.mark.slow

README = Path(__file__).parents[3] / "README.md"
VALUES = {f"key {n}": b"%d" % n for n in range(100)}


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """The directory of a killed cluster whose node3 missed the writes, and its last token."""
    data = tmp_path_factory.mktemp("recover") / "old"
    with new_cluster(3, data_dir=data) as cluster, cluster.client(timeout=30) as client:
        client.cache("values").set_many(dict.fromkeys(VALUES, b"old"))
        cluster.kill(2)
        client.cache("values").set_many(VALUES)
        client.queue("jobs").put_many(list(VALUES.values()))
        with client.lock("a") as grant:
            token = grant.token
        assert "is in use by process" in run(data, to=data.with_name("new"), code=1)
        client.close()
        cluster.kill(0)
        cluster.kill(1)
    return data, token


@pytest.fixture
def old(stopped, tmp_path):
    return shutil.copytree(stopped[0], tmp_path / "old", ignore=shutil.ignore_patterns("reserve"))


@pytest.fixture
def new(tmp_path):
    return tmp_path / "new"


def run(*survivors, to, code=0, nodes=1):
    arguments = [*survivors, "--data", to, "--nodes", nodes, "--port", free_base()]
    result = CliRunner().invoke(recover, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    assert to.exists() == (code == 0)
    return result.output


def append(node, records):
    who, disk = identity.read(node), FileDisk(node / "log", reserve_bytes=0)
    log = Log(disk, node=who.node, incarnation=who.incarnation)
    log.open()
    log.write(log.encode(records))
    disk.close()


def groups(node):
    return verify_log(node).groups


def snapshot(data, group):
    return next(data.glob(f"node1/snapshots/{group}-*"))


def flip(path, at):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def contents(directory):
    return {p: (p.stat().st_mtime_ns, p.is_file() and p.read_bytes()) for p in directory.rglob("*")}


def test_one_read_only_survivor_gives_back_its_whole_log(stopped, old, new, capsys):
    node = old / "node1"
    append(node, [StateRecord(g, state.term, state.vote, 1) for g, state in groups(node).items()])
    for path in (node, *node.rglob("*")):
        path.chmod(0o500)
    before = contents(old)
    assert "may be missing from groups 0 to 12" in run(node, to=new, nodes=3)
    assert contents(old) == before
    with new_cluster(3, data_dir=new) as cluster, cluster.client(timeout=30) as client:
        assert dict(client.cache("values").items()) == VALUES
        jobs = client.queue("jobs")
        assert [jobs.get(timeout=30).body for _ in VALUES] == list(VALUES.values())
        example = re.search(r"```python\n(.*?)```", README.read_text(), re.S)[1]
        assert example.count("Client()") == 1
        exec(example.replace("Client()", f"Client({cluster.endpoints[0]!r})"), {})  # noqa: S102
    printed = capsys.readouterr().out
    assert int(re.search(r"token (\d+)", printed)[1]) > stopped[1] + RISE
    assert "photo-1.jpg" in printed and "1.10" in printed


def test_each_group_takes_the_latest_term_then_the_longest_log(old, new):
    shutil.rmtree(old / "node1")
    append(old / "node3", [EntryRecord(5, Entry(2, 99, 0, NOOP))])
    output = run(old, to=new)
    assert "hold every write" in output and re.search(r"^5 +\S+node3 +99 +2 ", output, re.M)
    expected = {g: state.entries[-1].index for g, state in groups(old / "node2").items()} | {5: 2}
    assert {g: state.snapshot.index for g, state in groups(new / "node1").items()} == expected


def test_lost_partitions_start_empty_above_earlier_restores(old, new, tmp_path):
    first = tmp_path / "first"
    run(old, to=first)
    flip(snapshot(first, 3), -20)
    append(first / "node1", [DropRecord(4)])
    snapshot(first, 4).unlink()
    output = run(first, to=new)
    assert "group 3 is damaged" in output and "no survivor holds groups 3, 4" in output
    assert 2 * RISE < verify_snapshot(snapshot(new, 4)).header.number < PARTITION_NUMBER_MAX
    with new_cluster(1, data_dir=new) as cluster, cluster.client(timeout=30) as client:
        cache = client.cache("values")
        assert set() < set(cache.items()) < set(VALUES.items())
        cache.set_many(VALUES)
        assert dict(cache.items()) == VALUES


def configure(node, group, change):
    """Append a configuration with changed members."""
    entries = groups(node)[group].entries
    last, payload = entries[-1], [e.payload for e in entries if e.kind == CONFIGURATION][-1]
    old = msgspec.msgpack.decode(payload, type=Configuration)
    new = encode(replace(old, members=tuple(map(change, old.members))))
    entry = Entry(last.index + 1, last.term, last.time_us, CONFIGURATION, new)
    append(node, [EntryRecord(group, entry)])


def test_one_of_two_voters_cannot_know_that_the_learner_was_not_promoted(old, new):
    for group in groups(old / "node1"):
        configure(old / "node1", group, lambda m: replace(m, voter=m.node != "node3"))
    output = run(old / "node1", to=new)
    assert "may be missing from groups 0 to 12" in output and "every write" not in output


def test_a_survivor_that_dropped_its_replica_later_does_not_vouch_for_an_older_copy(old, new):
    state = groups(old / "node2")[5]
    floor = state.entries[-1].index + 10
    append(old / "node2", [DropRecord(5), StateRecord(5, state.term, state.vote, 0, floor)])
    assert "may be missing from group 5:" in run(old / "node2", old / "node3", to=new)


def test_the_step_that_status_names_recovers_from_a_second_lost_disk(old, new):
    """node3 is still a learner in the partitions when node2 loses its disk."""
    for group in range(1, 13):
        configure(old / "node1", group, lambda m: replace(m, voter=m.node != "node3"))
    shutil.rmtree(old / "node2")
    with new_cluster(3, data_dir=old) as cluster:

        def lost():
            errors = collect(cluster.endpoints).diagnosis.errors
            return any(
                (error.code, error.groups) == ("majority_lost", tuple(range(1, 13)))
                and "coterie recover" in error.next_step
                for error in errors
            )

        until(lost, "the diagnosis of all partitions, with its next step")
    run(old, to=new)
    with new_cluster(1, data_dir=new) as cluster, cluster.client(timeout=30) as client:
        assert dict(client.cache("values").items()) == VALUES
        jobs = client.queue("jobs")
        assert [jobs.get(timeout=30).body for _ in VALUES] == list(VALUES.values())


def test_a_damaged_log_is_used_up_to_the_damage(old, new):
    node = old / "node1"
    at = verify_log(node).segments[0].used * 3 // 4
    flip(node / "log/0001.wal", at - at % 8)  # a word may end with padding, which has no checksum
    (node / "node.json").unlink()
    output = run(node, to=new)
    assert "0001.wal is damaged at byte" in output and "node.json is missing" in output
    assert "no survivor holds" not in output


def test_a_log_that_was_set_aside_is_used(old, new):
    node = old / "node1"
    last = groups(node)[0].entries[-1].index
    identity.set_aside(node / "log")
    identity.renewed(node, identity.read(node))
    assert "was a learner in groups 0 to 12" in run(node, to=new)
    assert groups(new / "node1")[0].snapshot.index == last


def test_wrong_input_creates_nothing(old, new, tmp_path):
    assert "outside" in run(old, to=old / "new", code=64)
    assert "no usable log" in run(old / "node1/snapshots", to=new, code=1)
    other = tmp_path / "other"
    run(old, to=other)
    assert "different clusters" in run(old, other, to=new, code=1)
    (other / "node1/node.json").write_text(json.dumps({}))
    assert "different clusters" in run(old, other, to=new, code=1)


def test_the_partition_count_is_not_guessed(old, new):
    def recover_with(*options):
        arguments = [old / "node1", "--data", new, "--nodes", 1, "--port", free_base(), *options]
        result = CliRunner().invoke(recover, list(map(str, arguments)), catch_exceptions=False)
        assert result.exit_code == (0 if any(new.iterdir()) else 1)
        return result.output

    assert "this cluster has 12 partitions" in recover_with("--partitions", 24)
    append(old / "node1", [EntryRecord(0, Entry(2, 99, 0, NOOP))])  # cuts group 0 short
    assert "give it as --partitions" in recover_with()
    assert "hold partition 12" in recover_with("--partitions", 4)
    assert "no survivor holds groups 13, 14:" in recover_with("--partitions", 14)
