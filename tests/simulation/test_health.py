"""Node health and the diagnosis of `coterie status`, on simulated clusters."""

import copy
import dataclasses
import json

import msgspec
import pytest

from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.nodes.monitoring.health import LAG_S, HealthMonitor
from coterie.nodes.monitoring.reasons import disk_full
from coterie.protocols.raft.consensus.messages import AppendEntries, Heartbeat, InstallSnapshot
from coterie.protocols.raft.hosted_groups import HostedGroups
from coterie.protocols.raft.messages import Introduce
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import NOOP, VOTERS_MAX
from coterie.protocols.replica.body_files import Ledger

from support.reports import diagnosis_of

pytestmark = pytest.mark.slow

PARTITIONS = 4


class Cluster:
    """A simulation without random faults whose nodes' health is polled every 10 ms."""

    def __init__(self, nodes=3):
        self.sim = Simulation(1, Options(seconds=120, nodes=nodes, groups=PARTITIONS + 1))
        self.sim.scenario.settings = Settings(partitions=PARTITIONS)
        self.sim.network.conditions = Conditions()
        self.nodes, self.monitors = self.sim.nodes, {}
        for node in self.nodes.values():
            node.start()
        self.until_healthy()
        self.until(self.is_idle)  # the first clock marks are written

    def is_idle(self):
        return all(g.hibernating for name in self.nodes for g in self.raft(name).groups.values())

    def raft(self, name):
        return self.nodes[name].engine.log

    def reasons(self, name):
        engine = self.nodes[name].engine
        return self.monitors.setdefault(engine, HealthMonitor(engine)).check(self.nodes[name].now())

    def health(self, name):
        return {reason.code: reason.groups for reason in self.reasons(name)}

    def run(self, seconds, healthy=(), unhealthy=()):
        for _ in range(round(seconds * 100)):
            self.sim.scheduler.run_until(self.sim.scheduler.now + 0.01)
            found = {name: self.health(name) for name, node in self.nodes.items() if node.up}
            assert not any(found[name] for name in healthy), found
            assert all(found[name] for name in unhealthy), found

    def until(self, condition, **expected):
        while not condition():
            assert self.sim.scheduler.now < 60
            self.run(0.01, **expected)

    def until_healthy(self, **expected):
        nodes = self.nodes.items()
        self.until(lambda: all(n.up and not self.health(name) for name, n in nodes), **expected)

    def starve(self, name, *groups, empty_appends=False):
        """Keep the entries of these groups from reaching the node."""
        raft = self.raft(name)

        def on_message(sender, message):
            if type(message) in (AppendEntries, InstallSnapshot) and message.group in groups:
                if not empty_appends:
                    return
                message = msgspec.structs.replace(message, entries=())
            type(raft).on_message(raft, sender, message)

        raft.on_message = on_message

    def add_body_file(self, holders):
        """Put a file into the state of group 0, where no queue checks it, and onto these disks."""
        data = b"bodies"
        file = Ledger().create(1, [data])
        for name in self.nodes:
            raft = self.raft(name)
            store = self.nodes[name].engine.bodies.store
            raft.replicas[0].body_files.add(file)
            if name in holders:
                store.write(0, file, data)
            store.on_opened(raft.groups[0])
        return file

    def withhold_bodies(self, name):
        self.repair(name).on_fetched = lambda *_: None

    def repair(self, name):
        return self.nodes[name].engine.bodies.repair

    def stall_moves(self, monkeypatch):
        """Stop each move when both the old and the new replica vote."""
        reconfigure = HostedGroups.reconfigure

        def stalled(hosted, group, members, keys=None):
            if not group or sum(m.voter for m in hosted.configuration(group).members) < 4:
                reconfigure(hosted, group, members, keys)

        monkeypatch.setattr(HostedGroups, "reconfigure", stalled)

    def wipe(self, name):
        self.nodes[name].crash()
        self.nodes[name].wipe()
        self.nodes[name].start()

    def leader(self, group):
        return next(name for name, node in self.nodes.items() if node.leads(group))

    def others(self, name):
        return [other for other in self.nodes if other != name]

    def write(self, group):
        leader = self.raft(self.leader(group)).groups[group]
        leader.lead(NOOP, b"")
        leader.touch()

    def holders(self, group):
        return self.raft(self.leader(0)).replicas[0].machines["placement"].groups[group].nodes

    def remove(self, name):
        del self.sim.membership.wanted[name]
        self.sim.membership.operator.remove(name, -1, pytest.fail)

    def reports(self):
        nodes = []
        for name, node in self.nodes.items():
            report = None
            if node.up:
                process = {
                    "disk_full": False,
                    "health": msgspec.to_builtins(self.reasons(name)),
                    "incarnation": f"{node.engine.identity.incarnation:x}",
                }
                report = node.engine.status() | {"process": process}
            nodes.append((name, name, json.loads(json.dumps(report))))
        return nodes

    def diagnose(self):
        earlier = self.reports()
        self.run(0.2)
        quorum = any(node.leads() for node in self.nodes.values())
        found = diagnosis_of(self.reports(), quorum, earlier)
        return {problem.code: problem.groups for problem in found.problems}, found.tolerates


def test_a_wiped_node_is_unhealthy_until_its_last_group_is_refilled():
    cluster = Cluster()
    cluster.wipe("node2")
    cluster.starve("node2", 3)
    cluster.run(4, healthy=["node1", "node3"], unhealthy=["node2"])
    assert cluster.health("node2") == {"not_voter": (3,)}
    assert cluster.diagnose() == ({"not_voter": (3,)}, 0)
    cluster.starve("node2")
    cluster.until_healthy()
    assert cluster.diagnose() == ({}, 1)


@pytest.mark.parametrize("nodes", [3, 4, 7])
def test_each_disk_can_be_wiped_the_moment_the_previous_node_is_healthy(nodes):
    cluster = Cluster(nodes)
    for name in cluster.nodes:
        cluster.wipe(name)
        cluster.until(lambda name=name: not cluster.health(name))
    cluster.until_healthy()
    assert cluster.diagnose() == ({}, 1)


def test_a_node_wiped_during_a_move_waits_for_the_replica_that_replaces_its_own():
    cluster = Cluster()
    new = cluster.sim.membership.add()
    cluster.until(lambda: cluster.nodes[new].up)
    partitions = range(1, PARTITIONS + 1)
    cluster.starve(new, *partitions)
    cluster.run(3, healthy=cluster.others(new), unhealthy=[new])
    group = next(group for group in partitions if new in cluster.holders(group))
    (source,) = set(cluster.nodes) - set(cluster.holders(group))
    cluster.wipe(source)
    cluster.run(4, unhealthy=[source])
    assert group in cluster.health(source)["under_replicated"]
    cluster.starve(new)
    cluster.until_healthy()


def test_a_wiped_node_is_unhealthy_while_a_group_counts_its_lost_replica(monkeypatch):
    cluster = Cluster()
    cluster.stall_moves(monkeypatch)
    new = cluster.sim.membership.add()
    cluster.run(4)
    group = max(cluster.raft(new).groups)
    (source,) = set(cluster.nodes) - set(cluster.holders(group))
    cluster.wipe(source)
    cluster.run(3)
    assert group in cluster.health(source)["not_voter"]


@pytest.mark.parametrize("group", [0, 1])
def test_a_promotion_counts_only_when_it_is_committed(group):
    cluster = Cluster()
    leader = cluster.raft(cluster.leader(group))
    name = cluster.others(cluster.leader(group))[0]
    cluster.wipe(name)
    application = leader.turn.application
    leader.turn.application = dataclasses.replace(
        application, may_promote=lambda number, _: number != group
    )
    cluster.run(3)
    assert cluster.health(name) == {"not_voter": (group,)}
    leader.turn.application = application
    for node in cluster.nodes:
        cluster.raft(node).on_durable = lambda write_number: None
    cluster.run(1, unhealthy=[name])
    assert cluster.raft(name).groups[group].voting


def test_the_lag_allowance_starts_when_a_move_ends(monkeypatch):
    cluster = Cluster(4)
    group = next(g for g in range(1, PARTITIONS + 1) if "node4" in cluster.holders(g))
    (target,) = set(cluster.nodes) - set(cluster.holders(group))
    cluster.stall_moves(monkeypatch)
    cluster.remove("node4")
    cluster.run(2)
    cluster.starve(target, group, empty_appends=True)
    cluster.write(group)
    cluster.run(LAG_S + 1)
    monkeypatch.undo()
    cluster.run(2, healthy=[target])
    cluster.until(lambda: cluster.health(target) == {"behind": (group,)})


def test_an_election_under_load_does_not_change_health():
    cluster = Cluster()
    cluster.sim.clients.start()
    leader = cluster.leader(0)
    cluster.nodes[leader].crash()
    cluster.run(LAG_S + 1, healthy=cluster.others(leader))
    assert cluster.sim.clients.completed


def test_planned_moves_do_not_change_health_however_slow_they_are():
    cluster = Cluster(4)
    group = next(g for g in range(1, PARTITIONS + 1) if "node4" in cluster.holders(g))
    (target,) = set(cluster.nodes) - set(cluster.holders(group))
    cluster.starve(target, group)
    cluster.remove("node4")
    cluster.run(LAG_S + 2, healthy=cluster.nodes)
    assert cluster.diagnose() == ({"not_voter": (group,)}, 1)
    cluster.starve(target)
    cluster.until(lambda: "node4" not in cluster.nodes, healthy=cluster.others("node4"))


def test_a_new_node_becomes_healthy_once_when_it_has_its_whole_share():
    cluster = Cluster()
    new = cluster.sim.membership.add()
    cluster.until_healthy(healthy=cluster.others(new))
    share = list(cluster.raft(new).groups)
    cluster.run(3, healthy=cluster.nodes)
    assert list(cluster.raft(new).groups) == share and len(share) > 3


@pytest.mark.parametrize("empty_appends", [False, True])
def test_contact_with_the_leader_does_not_make_a_restarted_node_healthy(empty_appends):
    cluster = Cluster()
    name = cluster.others(cluster.leader(1))[0]
    cluster.nodes[name].crash()
    cluster.write(1)
    cluster.run(1)
    cluster.nodes[name].start()
    cluster.starve(name, 1, empty_appends=empty_appends)
    cluster.run(2, unhealthy=[name])
    assert cluster.diagnose() == ({"behind": (1,)}, 0)
    cluster.starve(name)
    cluster.until_healthy()


def test_a_node_whose_disk_hangs_becomes_unhealthy_after_the_allowance():
    cluster = Cluster()
    name = cluster.others(cluster.leader(1))[0]
    cluster.raft(name).on_durable = lambda write_number: None
    for _ in range(2):
        cluster.write(1)
        cluster.run(0.2)
    cluster.run(LAG_S - 1, healthy=[name])
    cluster.run(1)
    assert cluster.health(name) == {"behind": (1,)}


@pytest.mark.parametrize("leads", [False, True])
def test_a_voter_is_unhealthy_until_it_has_the_bodies_of_its_snapshot(leads):
    cluster = Cluster()
    name = cluster.leader(0) if leads else cluster.others(cluster.leader(0))[0]
    cluster.withhold_bodies(name)
    cluster.add_body_file(cluster.others(name))
    cluster.run(LAG_S + 1, healthy=cluster.others(name), unhealthy=[name])
    assert cluster.health(name) == {"bodies_missing": (0,)}
    [problem] = diagnosis_of(cluster.reports(), True).problems
    assert problem.code == "bodies_missing"
    del cluster.repair(name).on_fetched
    cluster.until_healthy()
    assert cluster.repair(name).repaired == 1


def test_damage_that_a_read_finds_is_unhealthy_until_it_is_repaired():
    cluster = Cluster()
    name = cluster.leader(0)
    cluster.withhold_bodies(name)
    file = cluster.add_body_file(cluster.nodes)
    cluster.run(1)
    assert cluster.nodes[name].storage.snapshot_disk.lose_file().endswith(".bodies")
    cluster.nodes[name].engine.bodies.store.read(0, file, 0, 1, lambda blocks: None)
    cluster.until(lambda: not cluster.nodes[name].engine.bodies.store.is_complete(0))
    cluster.run(LAG_S + 1, healthy=cluster.others(name), unhealthy=[name])
    assert cluster.diagnose() == ({"bodies_missing": (0,)}, 0)
    del cluster.repair(name).on_fetched
    cluster.until_healthy()
    assert cluster.repair(name).repaired == 1


def test_a_damaged_file_on_one_disk_is_unhealthy():
    cluster = Cluster()
    file = cluster.add_body_file(holders=())
    cluster.until_healthy()
    name = cluster.leader(0)
    cluster.nodes[name].engine.bodies.store.write(0, file, b"bodice")
    cluster.until(lambda: all(cluster.health(other) for other in cluster.others(name)))


def test_a_learner_may_lack_bodies():
    cluster = Cluster(VOTERS_MAX + 1)
    [name] = [name for name in cluster.nodes if not cluster.raft(name).groups[0].voting]
    cluster.withhold_bodies(name)
    cluster.add_body_file(cluster.others(name))
    cluster.run(LAG_S + 1, healthy=[name])
    assert not cluster.nodes[name].engine.bodies.store.is_complete(0)


def test_a_file_that_no_member_has_leaves_the_nodes_healthy():
    cluster = Cluster()
    cluster.add_body_file(holders=())
    cluster.until_healthy()
    assert cluster.diagnose() == ({"bodies_missing": (0,)}, 0)
    stopped = cluster.others(cluster.leader(0))[0]
    cluster.nodes[stopped].crash()
    cluster.run(2 * LAG_S, healthy=cluster.others(stopped))


def test_a_deposed_leader_does_not_wait_for_its_truncated_entries():
    cluster = Cluster()
    name = cluster.leader(1)
    for other in cluster.others(name):
        cluster.sim.network.cut(name, other, cluster.sim.scheduler.now + 1)
    for _ in range(20):
        cluster.write(1)
    cluster.run(LAG_S + 2)
    assert cluster.health(name) == {}


def test_a_node_that_restarts_and_cannot_send_never_becomes_healthy():
    cluster = Cluster()
    cluster.nodes["node2"].crash()
    cluster.run(1)
    for other in cluster.others("node2"):
        cluster.sim.network.cut("node2", other, 100)
    cluster.nodes["node2"].start()
    cluster.run(LAG_S + 2, healthy=cluster.others("node2"), unhealthy=["node2"])


def test_a_node_that_cannot_send_becomes_unhealthy_even_while_idle():
    cluster = Cluster()
    for other in cluster.others("node2"):
        cluster.sim.network.cut("node2", other, cluster.sim.scheduler.now + 2 * LAG_S)
    cluster.run(LAG_S + 2, healthy=cluster.others("node2"))
    (reason,) = cluster.reasons("node2")
    assert (reason.code, reason.groups) == ("behind", tuple(range(PARTITIONS + 1)))
    assert "can connect to its peers" in reason.next_step
    assert cluster.diagnose() == ({"behind": reason.groups}, 0)
    cluster.until_healthy()


def test_a_group_that_has_a_leader_but_cannot_commit_is_unavailable():
    cluster = Cluster()
    for name in cluster.others(cluster.leader(1)):
        cluster.raft(name).on_durable = lambda write_number: None
    cluster.write(1)
    cluster.run(LAG_S - 1, healthy=cluster.nodes)
    assert not diagnosis_of(cluster.reports(), True, cluster.reports()).errors
    cluster.run(1.5)
    assert all(1 in cluster.health(name)["behind"] for name in cluster.nodes)
    (error,) = diagnosis_of(cluster.reports(), True, cluster.reports()).errors
    assert (error.code, error.groups) == ("unavailable", (1,))


def test_leaderless_partitions_are_reported_although_group_0_serves():
    cluster = Cluster(5)
    survivor, first, second = cluster.holders(1)
    assert cluster.diagnose() == ({}, 1)
    cluster.nodes[first].crash(power=False)
    cluster.run(1)
    assert cluster.diagnose() == ({"unreachable": ()}, 0)
    cluster.nodes[second].crash(power=False)
    cluster.run(3)
    groups = cluster.health(survivor)["no_leader"]
    assert 1 in groups and 0 not in groups
    assert 1 in cluster.diagnose()[0]["unavailable"]
    for name in (first, second):
        cluster.nodes[name].wipe()
        cluster.nodes[name].start()
    cluster.run(2, unhealthy=[survivor, first, second])
    assert 1 in cluster.diagnose()[0]["majority_lost"]


def test_two_lost_disks_of_three_call_for_recovery():
    cluster = Cluster()
    cluster.wipe("node2")
    cluster.wipe("node3")
    cluster.run(3)
    (error,) = diagnosis_of(cluster.reports(), quorum=False).errors
    assert error.code == "majority_lost" and "coterie recover" in error.next_step
    assert f"groups 0 to {PARTITIONS}" in error.message


def test_a_second_lost_disk_during_a_refill_calls_for_recovery():
    cluster = Cluster()
    cluster.wipe("node2")
    cluster.starve("node2", 3)
    cluster.run(3)
    cluster.nodes["node3"].pause(60)
    cluster.run(2)  # the partition loses its leader
    cluster.nodes["node3"].resume()
    cluster.wipe("node3")
    cluster.run(4, unhealthy=["node2", "node3"])
    cluster.starve("node2")
    cluster.run(2, unhealthy=cluster.nodes)
    nodes = cluster.reports()
    (error,) = diagnosis_of(nodes, quorum=True).errors
    assert (error.code, error.groups) == ("majority_lost", (3,))
    assert "coterie recover" in error.next_step


def test_the_grace_of_a_hung_leader_does_not_shorten_the_allowance_for_elections():
    cluster = Cluster()
    survivor = cluster.others(cluster.leader(0))[0]
    for name in cluster.others(survivor):
        cluster.nodes[name].pause(60)
    cluster.run(3.2, healthy=[survivor])
    cluster.run(0.8)
    assert 0 in cluster.health(survivor)["no_leader"]


def test_periodic_checks_are_skipped_only_while_all_groups_hibernate():
    def poll():
        cluster.sim.scheduler.run_until(cluster.sim.scheduler.now + 0.25)
        now = cluster.nodes[survivor].now()
        return None if monitor.is_still_healthy(now) else monitor.check(now)

    cluster = Cluster()
    cluster.run(2)
    survivor = cluster.others(cluster.leader(0))[0]
    monitor = cluster.monitors[cluster.nodes[survivor].engine]
    results = [poll() for _ in range(60)]
    # One check every 2 s, and two more whenever a group wakes, about every 5 s.
    assert not any(results) and 7 <= results.count([]) <= 14
    for name in cluster.others(survivor):
        cluster.nodes[name].crash(power=False)
    crashed_at = cluster.sim.scheduler.now
    while not poll():
        assert cluster.sim.scheduler.now < crashed_at + 5
    assert cluster.sim.scheduler.now > crashed_at + 2.2, "the allowance for elections is whole"


def withheld_vote(cluster, name):
    problems = diagnosis_of(cluster.reports(), quorum=False).problems
    return next(p for p in problems if p.code == "vote_withheld" and p.message.startswith(name))


def test_status_names_the_way_out_of_waiting_for_a_longer_log():
    cluster = Cluster()
    holder = cluster.leader(1)
    others = cluster.others(holder)
    for name in others:
        cluster.nodes[name].crash(power=False)
    cluster.write(1)
    cluster.run(0.5)
    for name in others:
        cluster.sim.network.cut(name, holder, 1000)
        cluster.nodes[name].start()
    cluster.run(3)
    problem = withheld_vote(cluster, others[0])
    assert 1 in problem.groups and f"stop {holder}" in problem.next_step
    cluster.nodes[holder].crash()
    cluster.until(lambda: not any(map(cluster.health, others)))


def test_status_names_the_way_out_of_waiting_for_lost_writes():
    cluster = Cluster()
    leader = cluster.leader(1)
    name = cluster.others(leader)[0]
    node = cluster.nodes[name]
    copy = node.storage.copy()
    cluster.write(1)
    cluster.run(0.5)
    node.crash()
    node.roll_back(copy)
    node.start()
    cluster.starve(name, 1)
    cluster.until(lambda: cluster.raft(name).status()["groups"][1]["rolled_back"])
    cluster.nodes[leader].crash()
    cluster.starve(name)
    cluster.run(3)
    problem = withheld_vote(cluster, name)
    assert problem.groups == (1,) and f"restart {name}" in problem.next_step
    cluster.nodes[name].crash()
    cluster.nodes[name].start()
    cluster.until(lambda: not any(map(cluster.health, cluster.others(leader))))


def test_a_foreign_peer_makes_the_node_unhealthy_and_fails_the_status():
    cluster = Cluster()
    cluster.nodes["node3"].crash()
    for _ in range(4):
        cluster.raft("node1").on_foreign_frame("node3", 0xABC)
        cluster.run(0.5)
    assert cluster.health("node1") == {"foreign_cluster": ()}
    assert [p.code for p in diagnosis_of(cluster.reports(), quorum=True).errors] == [
        "foreign_cluster"
    ]


def test_a_node_that_detects_its_rollback_gets_no_lag_allowance():
    cluster = Cluster()
    leader = cluster.leader(1)
    name = cluster.others(leader)[0]
    group = cluster.raft(name).groups[1]
    cluster.raft(name).on_message(leader, Heartbeat(1, group.term, group.commit + 1, 0, 0))
    assert cluster.health(name) == {"behind": (1,)}


def test_full_disks_are_a_warning_until_they_are_a_majority():
    cluster = Cluster()
    cluster.run(0.2)
    nodes = cluster.reports()
    health = msgspec.to_builtins([disk_full("node1")])
    nodes[0][2]["process"] |= {"disk_full": True, "health": health}
    found = diagnosis_of(nodes, quorum=True)
    assert [p.code for p in found.problems] == ["disk_full"]
    assert (found.errors, found.tolerates) == ([], 0)
    nodes[1][2]["process"]["disk_full"] = True
    assert [p.code for p in diagnosis_of(nodes, quorum=True).errors] == ["unavailable"]


def test_a_second_cluster_id_is_an_error():
    nodes = Cluster().reports()
    nodes[0][2]["cluster"] = 0xABC
    (error,) = diagnosis_of(nodes, quorum=True).errors
    assert "node1 is in cluster 0000000000000abc" in error.message


def test_a_reason_from_a_newer_release_is_shown():
    nodes = Cluster().reports()
    nodes[0][2]["process"]["health"] = [{"code": "new", "message": "a", "next_step": "b", "x": 1}]
    assert "a; b" in map(str, diagnosis_of(nodes, quorum=True).problems)


def with_keys(nodes):
    listed = {f"key of {name}": name for name, _, _ in nodes}
    for name, _, report in nodes:
        if report:
            report["process"]["keys"] = {
                "own": f"key of {name}", "owner": name, "members": listed, "cluster": ["c"],
                "admins": [], "admits_cluster_key": False, "failure": "",
            }  # fmt: skip
    return nodes


@pytest.mark.parametrize("own", ["", "key of node1"])
def test_a_member_with_a_wrong_key_is_named_and_the_network_is_not_blamed(own):
    nodes = with_keys(Cluster().reports())
    assert not diagnosis_of(nodes, quorum=True).problems
    process = nodes[2][2]["process"]
    process["keys"]["own"] = own
    process["health"] = [{"code": "no_leader", "message": "a", "next_step": "check its network"}]
    found = diagnosis_of(nodes, quorum=True)
    assert "the members refuse node3" in found.problems[0].message and found.pending
    assert all("restart node3 with its own node.key" in p.next_step for p in found.problems)


def test_a_removal_names_the_key_and_the_node_that_it_may_wait_for():
    nodes = with_keys(Cluster().reports())
    for _, _, report in nodes:
        report["placement"]["nodes"]["node1"] = "leaving"
    problems = diagnosis_of([*nodes[:2], ("node3", "node3", None)], quorum=True).problems
    assert (
        "node1 is leaving, and its key is not revoked yet; the removal may wait until you start or"
        " remove node3"
    ) in map(str, problems)


@pytest.mark.parametrize("was_member", [False, True])
def test_only_a_node_that_was_never_a_member_is_to_be_added(was_member):
    nodes = Cluster().reports()
    report = copy.deepcopy(nodes[0][2]) | {"node": "node9"}
    if not was_member:  # It still gets the cluster's id from its peers.
        report["raft"]["groups"]["0"]["applied"] = 0
    (problem,) = diagnosis_of([*nodes, ("node9", "node9", report)], quorum=True).problems
    assert ("removed, but still running" if was_member else "member add") in str(problem)


def test_an_empty_node_without_peers_says_that_it_listens_and_who_contacted_it():
    cluster = Cluster()
    cluster.sim.cluster.without_peers = cluster.nodes["node3"]
    cluster.wipe("node3")
    assert "listens for an existing cluster" in str(cluster.reasons("node3")[0])
    cluster.run(1.5)
    assert "of an existing cluster has contacted it" in str(cluster.reasons("node3")[0])


@pytest.mark.parametrize("is_claimed", [False, True])
def test_an_empty_member_that_reaches_no_peer_is_not_to_be_added(is_claimed):
    cluster = Cluster()
    cluster.wipe("node3")
    raft = cluster.raft("node3")

    def on_message(sender, message):
        if is_claimed and type(message) is Introduce and message.claim:
            raft.bootstrap.on_claim(message)

    raft.on_message = on_message
    cluster.run(2.5)
    own = str(cluster.reasons("node3")[0])
    assert ("member add" in own, "--peers" in own) == (not is_claimed, is_claimed)
    found = " ".join(map(str, diagnosis_of(cluster.reports(), quorum=True).problems))
    assert "node3 is a member with an empty disk, and gets no response from node1, node2" in found
    assert "as its --peers" in found and "member add" not in found


def test_recovery_is_not_suggested_while_a_cluster_may_be_serving():
    def advice(nodes):
        return " ".join(problem.next_step for problem in diagnosis_of(nodes, quorum=False).errors)

    cluster = Cluster()
    other = cluster.reports()[0][2] | {"node": "node9", "cluster": 0xABC}
    assert "recover" not in advice(cluster.reports()[:1])
    cluster.wipe("node2")
    cluster.wipe("node3")
    assert "--endpoints" in advice(cluster.reports()[1:])
    assert "recover" in advice(cluster.reports())
    assert "recover" not in advice([*cluster.reports(), ("node9", "node9", other)])


@pytest.mark.parametrize(("write_ms", "codes"), [(20, []), (400, ["slow_disk"])])
def test_status_names_the_node_whose_disk_is_slow(write_ms, codes):
    reports = Cluster().reports()
    [report] = [report for name, _, report in reports if name == "node2"]
    report["process"]["log_write_ms_recent"] = write_ms
    problems = diagnosis_of(reports, True).problems
    assert [problem.code for problem in problems] == codes
    assert all("node2" in problem.message and "400 ms" in problem.message for problem in problems)


def test_a_node_that_waits_for_its_body_writes_blames_the_disk(monkeypatch):
    cluster = Cluster()
    name = cluster.others(cluster.leader(1))[0]
    cluster.starve(name, 1)
    cluster.write(1)
    cluster.run(LAG_S + 2)
    assert cluster.health(name) and "disk_hangs" not in cluster.health(name)
    monkeypatch.setattr(type(cluster.nodes[name]._health._bodies), "is_behind", lambda self: True)
    [reason] = [reason for reason in cluster.reasons(name) if reason.code == "disk_hangs"]
    assert "earlier message bodies" in reason.message
