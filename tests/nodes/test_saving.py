"""The command copies the states, follows the logs, and ends each one at the cut."""

import io

import pytest

from coterie.clients.errors import Busy, Unavailable
from coterie.nodes.admin import saving
from coterie.nodes.storage import backup
from coterie.nodes.storage.verify import verify_backup
from coterie.protocols.placement.messages import LogPiece
from coterie.protocols.raft.consensus.membership import encode
from coterie.protocols.records import CONFIGURATION, NOOP, Configuration, Entry
from coterie.protocols.replica import snapshot
from coterie.protocols.versions import CLUSTER, CLUSTER_VERSION

PIECES = 10
VERSIONS = ((CLUSTER, CLUSTER_VERSION),)


class Cluster:
    """Each request takes a second, in which both groups commit an entry. `faults` has exceptions,
    or None for entries that are gone, by the time of the request."""

    def __init__(self, faults=()):
        self.now, self.faults = 1, dict(faults)
        self.copied, self.lag, self.indexes = [], 0, None

    def _step(self):
        self.now += 1
        if fault := self.faults.get(self.now):
            raise fault

    def state(self, group):
        self.copied.append(group)
        payload = encode(Configuration(7, (), VERSIONS))
        header = snapshot.Header(1, group, self.now, 1, 0, 0, 0, 1, payload)
        yield b""
        for piece in snapshot.encode(header, [("queue", [b"rows"] * PIECES)]):
            self._step()
            yield piece

    def log(self, group, after, last=0):
        self._step()
        if self.now in self.faults:
            return None
        self.lag, end = max(self.lag, self.now - after), last or self.now
        indexes = range(after + 1, min(end, after + 6) + 1)
        return LogPiece(tuple(Entry(index, 1, 0, NOOP) for index in indexes), end)

    def cut(self, partitions):
        self._step()
        self.indexes = [self.now, self.now - 1]
        return self.indexes


def save(cluster, path):
    with open(path, "w+b") as file:
        saving.save(file, io.BytesIO(), cluster, 1, clock=lambda: cluster.now)
    found = verify_backup(path)
    assert found.has_cut and found.ends == cluster.indexes
    return found


def test_the_logs_are_read_while_the_states_are_copied(tmp_path):
    cluster = Cluster()
    save(cluster, tmp_path / "backup")
    assert cluster.copied == [0, 1] and cluster.lag < PIECES


def test_an_interrupted_copy_takes_its_entries_with_it(tmp_path):
    cluster = Cluster({36: Unavailable("a failover")})
    assert save(cluster, tmp_path / "backup").groups[1].header.index == 36
    assert cluster.copied == [0, 1, 1]


def test_the_backup_starts_again_if_entries_are_gone(tmp_path):
    cluster = Cluster(dict.fromkeys((36, 37)))
    save(cluster, tmp_path / "backup")
    assert cluster.copied == [0, 1, 0, 1]
    with pytest.raises(Unavailable, match="dropped log entries"):
        save(Cluster(dict.fromkeys(range(1000))), tmp_path / "other")


def test_a_failed_cut_costs_no_copy(tmp_path):
    first = Cluster()
    save(first, tmp_path / "backup")
    cluster = Cluster({first.indexes[0]: Busy("no cut")})
    save(cluster, tmp_path / "other")
    assert cluster.copied == [0, 1] and cluster.indexes > first.indexes


def with_entries(path, entries):
    with open(path, "w+b") as file, open(path.with_suffix(".spool"), "w+b") as spool:
        logs, cluster = backup.Logs(spool), Cluster()
        logs.add(0, entries)
        backup.write(file, range(2), cluster.state, finish=lambda: logs)
    return verify_backup(path)


def test_the_configuration_is_the_one_at_the_cut(tmp_path):
    later = Configuration(7, (), (*VERSIONS, ("sales", 1)))
    found = with_entries(tmp_path / "backup", [Entry(2, 1, 0, CONFIGURATION, encode(later))])
    assert found.configuration == later


def test_a_gap_in_the_entries_is_damage(tmp_path):
    with pytest.raises(backup.DamagedBackup, match="entry 3 of group 0 is out of order"):
        with_entries(tmp_path / "backup", [Entry(3, 1, 0, NOOP)])
