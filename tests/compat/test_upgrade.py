"""The latest release, taken from git history, runs together with today's code."""

import contextlib
import re
import shutil
import signal
from collections import defaultdict

import pytest

import coterie
from coterie.nodes.admin.status import collect, rows, summary
from coterie.protocols.versions import CLUSTER_VERSION

from support import mixed_backlog
from support.clusters import new_cluster
from support.http_client import http_request
from support.mixed_nodes import Nodes
from support.ports import free_base
from support.processes import until
from support.redis_server import NEEDED, redis_server
from support.releases import (
    FIXTURES,
    PREVIOUS,
    PROGRAMS,
    README_OUTPUT,
    RELEASES,
    Installation,
    finish,
    readme_example,
)

pytestmark = pytest.mark.slow

RECORD_DIGESTS = """
from coterie.bus.codec import Codec
from coterie.protocols.replica.replica import Replica
Replica.size = lambda self, **_: 0  # do not compare less often as the state grows
def encode_peer(self, *arguments, encode=Codec.encode_peer):
    for m in arguments[-1]:
        if type(m).__name__ == "Digested":
            with open("digests", "a") as file:
                file.write(f"{m.group} {m.index} {m.digest.hex()}\\n")
    return encode(self, *arguments)
Codec.encode_peer = encode_peer
"""


@pytest.fixture(scope="module", params=[PREVIOUS])
def release(request):
    return request.param


@pytest.fixture
def old(old_source, tmp_path):
    old = Installation(tmp_path / "old", old_source)
    assert old.run("-c", "import coterie; print(coterie.__file__)").startswith(str(old.directory))
    return old


@pytest.fixture
def new(old_source, tmp_path):
    return Installation(tmp_path / "new", plugins=old_source)


def use_body_files(*installations):
    """Make the nodes keep the application's backlog in body files."""
    for installation in installations:
        installation.env |= mixed_backlog.SMALL_MEMORY


@pytest.mark.parametrize("creator", ["old", "new"])
def test_released_programs_work_on_a_new_node(creator, old, new, release, tmp_path):
    """A cluster that the release created stays at its version."""
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        nodes.start(0, {"old": old, "new": new}[creator])
        until(nodes.are_healthy, "bootstrap", 60)
        nodes.start(0, new)
        for step in ("write", "check"):
            old.application(step, nodes.endpoints, release)


def test_a_released_backlog_opens_whole_and_moves_to_disk(old, new, tmp_path):
    old.configure_raft(snapshot_operations=20)  # part in a snapshot, part in the log
    new.env |= mixed_backlog.SMALL_MEMORY
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        nodes.start(0, old)
        with coterie.Client(nodes.endpoints, timeout=mixed_backlog.WAIT_S) as client:
            mixed_backlog.fill(client)
        until(lambda: any(tmp_path.glob("node0/snapshots/[1-9]*")), "a partition's snapshot")
        nodes.start(0, new)
        nodes.finish_upgrade()
        mixed_backlog.wait_until_on_disk(tmp_path / "node0")
        nodes.start(0, new)
        with coterie.Client(nodes.endpoints, timeout=mixed_backlog.WAIT_S) as client:
            mixed_backlog.check(client)


def digests(installation):
    """The state digests that the nodes of an installation sent, by (group, index)."""
    found = defaultdict(set)
    for line in (installation.directory / "digests").read_text().split("\n")[:-1]:
        group, index, digest = line.split()
        found[int(group), int(index)].add(digest)
    return found


def test_rolling_upgrade_under_load_fails_no_call_and_loses_no_write(
    old, release, old_source, tmp_path
):
    upgrades = [Installation(tmp_path / f"new{n}", plugins=old_source) for n in range(3)]
    use_body_files(old, *upgrades)
    for installation in (old, *upgrades):
        installation.configure_raft(digest_operations=10, snapshot_operations=100)
        installation.customize(RECORD_DIGESTS)
        (installation.directory / "digests").touch()
    with contextlib.closing(Nodes(tmp_path, 3)) as nodes, contextlib.ExitStack() as stack:
        for n in (2, 1, 0):
            nodes.start(n, old)
        old.application("write", nodes.endpoints, release)
        mixed_backlog.wait_until_on_disk(*tmp_path.glob("node?"))
        loads = []
        for name in ("first", "second"):
            loads.append(old.start(PROGRAMS / "load.py", name, ",".join(nodes.endpoints)))
            stack.callback(loads[-1].kill)
        for n, new in enumerate(upgrades):
            other = old if n < 2 else upgrades[0]
            nodes.start(n, new)
            before = digests(other).keys()

            def compared(new=new, other=other, before=before):
                nodes.check()
                for load in loads:
                    assert load.poll() is None, load.stderr.read()
                fresh = (digests(new).keys() & digests(other).keys()) - before
                return len({group for group, _ in fresh}) == 13

            until(compared, f"digest comparisons with node{n}", 120)
            until(lambda: nodes.cluster_versions() == {RELEASES[release]}, "the old version")
            if n == 1:
                line = f"cluster version {CLUSTER_VERSION} waits for an upgrade of node2"
                until(lambda line=line: line in summary(collect(nodes.endpoints)), line)
                releases = [row[-1] for row in rows(collect(nodes.endpoints))]
                assert releases == [coterie.__version__] * 2 + [old.version]
                assert old.version != coterie.__version__
        nodes.start(2, old)
        until(nodes.are_healthy, "the rollback of node2", 60)
        nodes.start(2, upgrades[2])
        until(nodes.are_healthy, "its second upgrade", 60)
        nodes.finish_upgrade()
        assert all(int(finish(load)) > 0 for load in loads)
        old.application("check", nodes.endpoints, release)
        example = readme_example(nodes.endpoints[0])
        assert re.fullmatch(README_OUTPUT, upgrades[0].run("-c", example))
        nodes.check()
        too_old = f"data is at version {CLUSTER_VERSION}"
        assert too_old in nodes.refusal(2, old)
        shutil.rmtree(tmp_path / "node2")
        assert too_old in nodes.refusal(2, old)
    released = digests(old)
    for new in upgrades:
        for position, found in digests(new).items():
            assert len(found | released[position]) == 1, position


@NEEDED
def test_old_and_new_homes_take_turns_on_one_redis(old, new, release, tmp_path):
    keys = [f"k{n}" for n in range(60)]
    with redis_server() as server, contextlib.closing(Nodes(tmp_path, 3)) as nodes:
        for installation in (old, new):
            installation.env["COTERIE_STORE"] = server.url
            installation.configure_raft(digest_operations=10)  # A node that differs stops.
        for n in (2, 1, 0):
            nodes.start(n, old)
        old.application("write", nodes.endpoints, release)
        with (
            coterie.Client(nodes.endpoints, timeout=60) as writer,
            coterie.Client(nodes.endpoints, timeout=60) as reader,
        ):
            cache, near = writer.cache("mixed"), reader.cache("mixed", near=100)
            writer.cache("brief").set_many(dict.fromkeys(keys, b""), ttl=0.5)
            for step, (n, version) in enumerate([(0, new), (1, new), (0, old), (2, new), (0, new)]):
                nodes.start(n, version)
                until(nodes.replicated, f"node{n}", 60)
                assert cache.clear() == (len(keys) if step else 0) and not near.get_many(keys)
                values = dict.fromkeys(keys, b"%d" % step)
                cache.set_many(values)
                assert near.get_many(keys) == values
                assert writer.cache("steps").incr("count") == step + 1
        until(lambda: not server.client.keys("*:[kx]:brief"), "pruning of the old homes' indexes")
        old.application("check", nodes.endpoints, release)
        nodes.check()
    assert not any("is newer" in log.read_text() for log in tmp_path.glob("node*.log"))


def with_tallies_2(installation):
    module = installation.directory / "coterie_tallies.py"
    module.rename(installation.directory / "tallies_1.py")
    shutil.copy(PROGRAMS / "tallies_2.py", module)
    return installation


CALLS = """
import sys, coterie
from coterie_tallies import *
with coterie.Client(sys.argv[1], timeout=30) as c:
    for request in (Count("a", times=10), Count("a"), Calls("a")):
        try:
            print(c.call("tallies", request, key="a").total)
        except coterie.Unsupported as error:
            print(error)
"""


def test_plugin_upgrade_migrates_state_and_enables_new_messages(old, new, old_source, tmp_path):
    newer = with_tallies_2(Installation(tmp_path / "newer", plugins=old_source))
    old.configure_raft(snapshot_operations=30)
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        nodes.start(0, old)
        old.application("write", nodes.endpoints)
        field, plain, kind = newer.run("-c", CALLS, *nodes.endpoints).splitlines()
        assert plain == "1"
        assert field.startswith("Count with times needs tallies version 2, but tcp")
        assert "Calls needs tallies version 2" in kind and "is at version 1" in kind
        for expected in (["12", "2"], ["23", "4"]):  # the second start replays both versions
            nodes.start(0, newer)
            nodes.finish_upgrade()
            total, calls = newer.run("-c", CALLS, *nodes.endpoints).split()[1:]
            assert [total, calls] == expected
        old.application("check", nodes.endpoints)
        assert "tallies version 1, but the cluster's data is at version 2" in nodes.refusal(0, new)


@pytest.mark.parametrize("release", RELEASES, indirect=True)
def test_restore_migrates_a_backup_of_an_older_plugin(release, tmp_path):
    newer, data = with_tallies_2(Installation(tmp_path / "newer")), tmp_path / "data"
    newer.rewind_clock(release)
    options = ["--data", data, "--nodes", 1, "--port", free_base()]
    newer.run("-m", "coterie", "snapshot", "restore", FIXTURES / release / "backup", *options)
    with new_cluster(1, data_dir=data, env=newer.env) as cluster:
        assert newer.run("-c", CALLS, *cluster.endpoints).split() == ["10", "11", "2"]
        newer.application("check", cluster.endpoints)


@pytest.mark.parametrize("versions", [("old", "old", "new"), ("new", "new", "old")])
def test_old_and_empty_disks_are_refilled_across_versions(
    versions, old, release, request, tmp_path
):
    installations = [request.getfixturevalue(version) for version in versions]
    use_body_files(*installations)
    with contextlib.closing(Nodes(tmp_path, 3)) as nodes:
        for n in (2, 1, 0):
            nodes.start(n, installations[n])
        until(nodes.replicated, "bootstrap", 60)
        nodes.processes[2].send_signal(signal.SIGSTOP)
        shutil.copytree(tmp_path / "node2", tmp_path / "copy")
        nodes.processes[2].send_signal(signal.SIGCONT)
        old.application("write", nodes.endpoints, release)
        nodes.wipe(2)
        (tmp_path / "copy").rename(tmp_path / "node2")
        nodes.start(2, installations[2])
        until(nodes.replicated, "the refill of the old disk", 60)
        nodes.wipe(2)
        nodes.start(2, installations[2])
        until(nodes.replicated, "the refill of the empty disk", 60)
        mixed_backlog.wait_until_on_disk(tmp_path / "node2")
        old.application("check", nodes.endpoints, release)


def test_another_wire_version_is_named_to_clients_and_peers(tmp_path):
    today, future = Installation(tmp_path / "today"), Installation(tmp_path / "future")
    future.customize("import coterie.bus.frame; coterie.bus.frame.VERSION = 9")
    both = "speaks wire version 9, but this program speaks version 1"
    with contextlib.closing(Nodes(tmp_path, 2)) as nodes:
        nodes.start(0, today)
        nodes.start(1, future)
        ours, theirs = nodes.endpoints
        until(lambda: f"a peer of node0 {both}" in summary(collect([ours])), "the peer's report")
        until(lambda: f"{theirs} {both}" in summary(collect([theirs])), "the report of status")
        with coterie.Client(theirs, timeout=2) as c, pytest.raises(coterie.Unavailable, match=both):
            c.cache("c").get("k")


def test_a_keyed_put_is_stored_once_across_the_upgrade(old, new, tmp_path):
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:

        def put(key):
            url, headers = f"http://127.0.0.1:{nodes.http_ports[0]}", {"Idempotency-Key": key}
            puts = {
                "/api/queue/put?name=q": {"messages": [{"body": ""}] * 2},
                "/queue/q?delay=9": b"",
            }
            return [
                http_request(url, "POST", *one, headers=headers).json["ids"] for one in puts.items()
            ]

        ids = {}
        for key, installation in zip("abcd", (old, new, new, new), strict=True):
            nodes.start(0, installation)
            until(nodes.are_healthy, "the node", 60)
            if key == "c":
                nodes.finish_upgrade()
            ids[key] = put(key)
            assert {earlier: put(earlier) for earlier in ids} == ids
