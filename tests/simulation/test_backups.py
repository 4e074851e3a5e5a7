"""Backups of a busy cluster. `Backups.save` checks each one's cut and contents."""

import contextlib
import random

import pytest

from coterie.bench.verification.simulation.host import SimulatedHost
from coterie.clients.errors import CoterieError
from coterie.protocols.errors import Code
from coterie.protocols.placement.messages import ReadLog, TakeCut
from coterie.protocols.plugin import CONTROL
from coterie.protocols.raft import log_reads
from coterie.protocols.raft.snapshotting import compaction
from coterie.protocols.records import Retained
from coterie.protocols.versions import CLUSTER_VERSION, OLDEST

from support.simulated_fleet import Fleet

pytestmark = pytest.mark.slow

PAUSE_MAX_S = 0.25


class Site(Fleet):
    """Each node leads a partition."""

    def __init__(self, partitions=3, **options):
        super().__init__(partitions=partitions, **options)
        for node in self.nodes.values():
            node.storage.stall_share = 0.0
        self.wait(2)
        self.coordinator = self.leader(CONTROL)
        self.others = [node for node in self.nodes.values() if node is not self.coordinator]
        self.longest_put_s = 0.0

    def ask_only_the_coordinator(self):
        self.backups._leaders = lambda group, any_of=self.backups._leaders: any_of(group or CONTROL)

    def write(self, size=10, queues=9):
        host = self.clients.hosts["client9"] = SimulatedHost(
            self.cluster, "client9", random.Random(1)
        )

        def put_into_each():
            for number in range(queues):
                host.spawn(self._put(host, f"q{number}", size))
            self.scheduler.at(self.scheduler.now + 0.04, put_into_each)

        put_into_each()
        self.wait(0.5)
        self.longest_put_s = 0.0

    async def _put(self, host, name, size):
        began = self.scheduler.now
        with contextlib.suppress(CoterieError):
            await host.client.queue(name).put(bytes(size))
        self.longest_put_s = max(self.longest_put_s, self.scheduler.now - began)

    def checked_cut(self):
        cuts = self.cluster.checker.cuts
        turn = cuts.turn
        cuts.check(self.backups.cut(self.scenario.drawn.groups - 1), turn)

    def led_by(self, node):
        return next(group for group in range(1, self.scenario.drawn.groups) if node.leads(group))

    def ask(self, group, query):
        return self.backups._request(self.leader(group).name, group, query)


@pytest.fixture
def site():
    made = Site()
    yield made
    made.clients.discard()


def raft(node):
    return node.engine.log


def test_a_busy_cluster_is_cut_at_the_first_attempt_with_a_short_pause(site):
    site.write()
    began = site.scheduler.now
    found = site.backups.save()
    assert found.has_cut and found.entries and site.scheduler.now < began + 1
    site.wait(0.3)
    assert site.longest_put_s < PAUSE_MAX_S / 2
    assert not any(raft(node).turn.backed_up for node in site.nodes.values())


def test_a_slow_node_costs_an_attempt_and_no_long_pause(site):
    """The other node's hold ends by its timer, and it commits before the slow one has reported."""
    site.write()
    slow, punctual = site.others
    group = raft(punctual).groups[site.led_by(punctual)]
    site.ask_only_the_coordinator()
    site.network.clog(site.coordinator.name, slow.name, site.scheduler.now + 0.5)
    commits = []
    for after_s in (0.05, 0.15, PAUSE_MAX_S):  # The hold begins a moment after the request.
        site.scheduler.at(site.scheduler.now + after_s, lambda: commits.append(group.commit))
    site.checked_cut()
    assert commits[0] == commits[1] < commits[2]


def test_a_hold_ends_when_the_node_that_asked_for_it_dies(site):
    site.write()
    site.network.node_delay_s = 0.01
    site.ask_only_the_coordinator()
    holding = []

    def sample():
        holding.extend(raft(node).turn.holds_commits for node in site.others)

    def crash_in_the_hold():
        if not all(raft(node).turn.holds_commits for node in site.others):
            site.scheduler.at(site.scheduler.now + 0.001, crash_in_the_hold)
            return
        site.coordinator.crash()
        for after_s in (0.1, PAUSE_MAX_S):
            site.scheduler.at(site.scheduler.now + after_s, sample)

    crash_in_the_hold()
    site.checked_cut()
    assert holding == [True, True, False, False]


@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_a_backup_survives_a_failover_after_the_groups_copy(site, fault, monkeypatch):
    site.write()
    victim, cut = site.others[0], site.backups.cut

    def after_the_fault(partitions):
        victim.crash() if fault == "crash" else victim.pause(site.scheduler.now + 3)
        return cut(partitions)

    monkeypatch.setattr(site.backups, "cut", after_the_fault)
    assert site.backups.save().has_cut
    assert "backup_through_failover" in site.checkers.reached


def test_a_backup_succeeds_while_the_link_between_two_leaders_is_cut(site):
    site.write()
    site.network.cut_both(site.coordinator.name, site.others[0].name, site.scheduler.now + 600)
    site.wait(2)
    assert site.leader(CONTROL) is site.coordinator and site.led_by(site.others[0])
    assert site.backups.save().has_cut


def test_a_new_leader_reports_no_index_before_it_has_committed(site):
    old = site.others[0]
    group = site.led_by(old)
    site.network.node_delay_s = 0.01
    old.crash()
    site.until(lambda: site.leader(group), 5)
    hosted = raft(site.leader(group)).hosted
    assert group not in [position[0] for position in hosted.commit_positions()]
    site.until(lambda: group in [position[0] for position in hosted.commit_positions()], 1)


def test_many_hibernating_partitions_are_cut():
    site = Site(partitions=40)
    site.until(lambda: not any(raft(n).turn.awake.keys() - {0} for n in site.nodes.values()), 10)
    assert len(site.backups.save().ends) == 41


def test_a_cluster_that_can_go_back_gets_the_earlier_format():
    site = Site(version=OLDEST)
    site.cluster.installed_version = CLUSTER_VERSION
    for node in site.nodes.values():
        node.crash()
        node.start()
    assert not site.backups.save().has_cut
    assert site.ask(CONTROL, TakeCut()).code is site.ask(1, ReadLog(1)).code is Code.UNSUPPORTED


def test_a_leader_keeps_the_entries_until_their_reader_is_gone(site, monkeypatch):
    monkeypatch.setattr(log_reads, "IDLE_S", 2.0)
    leader = site.leader(1)
    group = raft(leader).groups[1]
    after = group.commit
    assert site.ask(1, ReadLog(after)).entries == ()
    site.write(size=10_000)
    site.until(lambda: group.log.bytes > 2 * group.settings.replicated_tail_bytes, 1)
    assert group.log.base <= after and list(leader.storage.log.retained) == [Retained(1, after)]
    site.until(lambda: group.log.base > after and not leader.storage.log.retained, 3)


def test_entries_come_from_disk_too_and_stop_where_they_should(site):
    group = raft(site.leader(1)).groups[1]
    after = group.commit
    site.ask(1, ReadLog(after))
    site.write()
    compaction.trim(group, 0)
    assert group.log.base > after + 2
    piece = site.ask(1, ReadLog(after, after + 2))
    assert [entry.index for entry in piece.entries] == [after + 1, after + 2]
    for query in (ReadLog(-1), ReadLog(1 << 40), ReadLog(after, 1 << 40), ReadLog(after, 1)):
        assert site.ask(1, query).code is Code.STALE_REQUEST
