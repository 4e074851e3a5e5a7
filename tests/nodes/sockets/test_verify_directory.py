"""`wal verify` and a starting node agree on every damaged data directory."""

import json
import random
import shutil

import pytest
from click.testing import CliRunner

from coterie.nodes import identity
from coterie.nodes.cli.snapshot import save
from coterie.nodes.cli.verify import wal
from coterie.nodes.config.addresses import parse_peers
from coterie.nodes.config.configuration import NodeConfiguration
from coterie.nodes.engine.assembly import assemble
from coterie.nodes.plugins import installed
from coterie.nodes.storage import dry_run
from coterie.nodes.storage.data_directory import open_storage
from coterie.nodes.storage.restore import restore_backup
from coterie.nodes.storage.verify import verify_log
from coterie.nodes.storage.wal import CorruptLog, ForeignLog
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import NOOP, Entry, EntryRecord

from support.clusters import new_cluster

pytestmark = pytest.mark.slow

PEERS = "node1=127.0.0.1:7001"  # only written to the directory


@pytest.fixture(scope="module")
def intact(tmp_path_factory):
    """A directory with a snapshot of every group, and the files that a start adds."""
    work = tmp_path_factory.mktemp("verify")
    with new_cluster(1) as cluster, cluster.client(timeout=30) as client:
        client.cache("values").set_many({f"key {n}": b"value" for n in range(100)})
        arguments = [str(work / "backup"), "--endpoints", ",".join(cluster.endpoints)]
        assert CliRunner().invoke(save, arguments).exit_code == 0
    restore_backup(work / "backup", work / "data", parse_peers(PEERS))
    assert node_starts(work / "data/node1")
    return work / "data/node1"


@pytest.fixture
def directory(intact, tmp_path):
    return copy(intact, tmp_path / "node1")


def copy(intact, to):
    shutil.rmtree(to, ignore_errors=True)
    shutil.copytree(intact, to, ignore=shutil.ignore_patterns("reserve"))
    (to / "log/reserve").write_bytes(bytes(100))
    return to


def node_starts(directory):
    """False if a node exits 65, or discards its log and takes a new incarnation."""
    before = (directory / identity.FILE).exists() and (directory / identity.FILE).read_bytes()
    configuration = NodeConfiguration.from_options({}, data=str(directory), peers=PEERS)
    try:
        storage = open_storage(configuration)
        try:
            restore = storage.snapshots.restore
            assemble(storage.identity, installed(), Settings(), (), storage.recovered, 0, restore)
        finally:
            storage.log.close()
            storage.disk.close()
    except (CorruptLog, ForeignLog, identity.ForeignDirectory, identity.UnreadableIdentity):
        return False
    return (directory / identity.FILE).read_bytes() == before


def verify(directory):
    def files():
        return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}

    before = files()
    result = CliRunner().invoke(wal, ["verify", str(directory)], catch_exceptions=False)
    assert files() == before
    return result


def damage(path, how, at, source):
    content = bytearray(path.read_bytes())
    if how == "delete":
        return path.unlink()
    if how == "flip":
        content[at] ^= 1 << source.randrange(8)
    elif how == "truncate":
        del content[at:]
    elif how == "zeros":
        content = bytes(len(content))
    else:
        content += source.randbytes(20)
    return path.write_bytes(content)


@pytest.mark.parametrize("pattern", ["node.json", "boot", "log/*.wal", "log/[lr]*", "snapshots/*"])
def test_verify_passes_exactly_what_a_node_starts_on(intact, tmp_path, pattern):
    source, used = random.Random(pattern), verify_log(intact).segments[0].used
    cluster = identity.read(intact).cluster
    for how in ("delete", "zeros", "extend", "truncate", "truncate", *["flip"] * 5):
        directory = copy(intact, tmp_path / "node1")
        path = source.choice(sorted(directory.glob(pattern)))
        at = source.randrange(min(used, path.stat().st_size))
        damage(path, how, at, source)
        result = verify(directory)
        # With another cluster id a node starts, but its peers ignore it.
        usable = node_starts(directory) and identity.read(directory).cluster == cluster
        assert (result.exit_code == 0) == usable, (path.name, how, at, result.output)


@pytest.mark.parametrize(
    "change", [{"node": "node2"}, {"incarnation": 5}, {"cluster": "ab"}, {"version": 9}]
)
def test_an_identity_that_does_not_fit_the_log_is_damage(directory, change):
    path = directory / identity.FILE
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    assert verify(directory).exit_code == verify(directory / "log").exit_code == 65


@pytest.mark.parametrize("name", [identity.RESTORING, "log/copy.wal", "peers"])
def test_a_file_that_stops_a_node_is_damage(directory, name):
    assert verify(directory).exit_code == 0
    (directory / name).write_text("junk")
    assert verify(directory).exit_code == 65


def test_a_missing_plugin_is_not_called_damage(directory, monkeypatch):
    plugins = [plugin for plugin in installed() if plugin.name != "queue"]
    monkeypatch.setattr(dry_run, "installed", lambda external: plugins)
    result = verify(directory)
    assert result.exit_code == 1 and "install that plugin" in result.output


def test_an_unsynced_log_from_an_earlier_boot_gets_a_warning(directory):
    options = {"data": str(directory), "peers": PEERS, "durability": "relaxed"}
    storage = open_storage(NodeConfiguration.from_options({}, **options))
    snapshot = storage.recovered[1].snapshot
    record = EntryRecord(1, Entry(snapshot.index + 1, snapshot.term, 0, NOOP))
    storage.log.write(storage.log.encode([record]))
    crashed = copy(directory, directory.with_name("crashed"))
    storage.log.close()
    storage.disk.close()
    assert "set it aside" not in verify(crashed).output
    (crashed / identity.BOOT).write_text("another boot")
    assert "set it aside" in verify(crashed).output
    assert not node_starts(crashed)
