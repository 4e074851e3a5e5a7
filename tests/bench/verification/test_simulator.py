"""The parts of the simulator: its disk, its network, its checker and its command."""

from __future__ import annotations

import random
from typing import Any

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.bench.verification.simulation import command
from coterie.bench.verification.simulation.checkers.counter import CounterChecker
from coterie.bench.verification.simulation.checkers.locks import Hold, LockChecker
from coterie.bench.verification.simulation.disk import SECTOR, SimulatedDisk
from coterie.bench.verification.simulation.mix import Deployment
from coterie.bench.verification.simulation.network import LATE_S, Conditions, Network
from coterie.bench.verification.simulation.paths import PATHS
from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import Failed, Simulation
from coterie.bench.verification.simulation.violation import Violation
from coterie.protocols.raft.settings import Settings
from coterie.protocols.replica.commands import Window
from coterie.protocols.versions import CLUSTER_VERSION, OLDEST


class Client:
    """What the checker needs of one."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True

    def session_valid(self, session: Any) -> bool:
        return self.alive


def disk(seed: int) -> SimulatedDisk:
    made = SimulatedDisk(random.Random(seed), 1)
    made.create("a", 4 * SECTOR)
    made.settle()
    return made


def test_synced_writes_survive_a_crash() -> None:
    for seed in range(50):
        kept = disk(seed)
        kept.write("a", 100, b"x" * 1000)
        kept.sync("a")
        kept.settle()
        kept.crash()
        assert kept.read("a")[100:1100] == b"x" * 1000


def test_any_subset_of_unsynced_sectors_may_survive() -> None:
    found = set()
    for seed in range(300):
        kept = disk(seed)
        kept.write("a", 0, b"x" * 3 * SECTOR)
        kept.settle()
        kept.crash()
        content = kept.read("a")
        sectors = [content[at : at + SECTOR] for at in range(0, len(content), SECTOR)]
        assert all(sector in (b"x" * SECTOR, bytes(SECTOR)) for sector in sectors)
        found.add(tuple(sector[0] for sector in sectors))
    assert len(found) == 8


def test_a_crash_within_calls_keeps_their_order() -> None:
    """What was written after a sync is there only if what was synced is."""
    outcomes = set()
    for seed in range(200):
        kept = disk(seed)
        kept.write("a", 0, b"1")
        kept.sync("a")
        kept.write("a", SECTOR, b"2")
        kept.crash()
        content = kept.read("a")
        outcomes.add((content[0:1], content[SECTOR : SECTOR + 1]))
    assert outcomes == {(b"\0", b"\0"), (b"1", b"\0"), (b"1", b"2")}


def test_a_kill_takes_nothing_and_a_crash_after_it_what_was_not_synced() -> None:
    outcomes = set()
    for seed in range(300):
        kept = disk(seed)
        kept.write("a", 0, b"1")
        kept.settle()
        kept.write("a", SECTOR, b"2")
        kept.sync("a")
        kept.kill()
        content = kept.read("a")
        assert content[:1] == b"1"
        kept.crash()
        after = kept.read("a")
        outcomes.add((content[SECTOR], after[0], after[SECTOR]))
    one, two = ord("1"), ord("2")
    # Killed before the write, before its sync returned, or after.
    assert {found for found in outcomes if not found[0]} == {(0, 0, 0), (0, one, 0)}
    assert {found for found in outcomes if found[0]} == {
        (two, one_, two_) for one_ in (0, one) for two_ in (0, two)
    }


def test_a_file_made_in_part_is_shorter_and_empty() -> None:
    sizes = set()
    for seed in range(200):
        kept = disk(seed)
        kept.create("b", 4 * SECTOR)
        kept.crash()
        if "b" in kept.names():
            assert not any(kept.read("b"))
            sizes.add(len(kept.read("b")))
    assert len(sizes) == 5


def deliveries(
    conditions: Conditions, cut: tuple[str, str] | None = None
) -> list[tuple[float, Any]]:
    """When 200 frames from "a" to "b", one each millisecond, come."""
    arrived: list[tuple[float, Any]] = []

    def at(time: float, action: Any, *arguments: Any) -> None:
        arrived.append((time, arguments[-1]))

    network = Network(random.Random(1), conditions, at, lambda *_: None, 10.0, ("a", "b"))
    if cut is not None:
        network.cut(*cut, until=0.1)
    for number in range(200):
        network.send(number / 1000, "a", "b", number)
    return arrived


def test_a_good_network_loses_nothing_and_keeps_the_order() -> None:
    arrived = sorted(deliveries(Conditions(jitter_s=0.01)), key=lambda each: each[0])
    assert [frame for _, frame in arrived] == list(range(200))


def test_a_bad_network_loses_doubles_and_reorders() -> None:
    arrived = [
        frame for _, frame in sorted(deliveries(Conditions(lose=0.1, double=0.1, reorder=0.1)))
    ]
    assert set(arrived) < set(range(200))
    assert len(arrived) > len(set(arrived))
    assert arrived != sorted(arrived)


def test_a_late_copy_comes_long_after() -> None:
    arrived = deliveries(Conditions(late=0.5))
    late = [(time, frame) for time, frame in arrived if time > frame / 1000 + LATE_S]
    assert len(late) > 50
    assert len(arrived) == 200 + len(late)


def test_a_cut_is_one_way_and_ends() -> None:
    assert [frame for _, frame in deliveries(Conditions(), ("a", "b"))] == list(range(100, 200))
    assert len(deliveries(Conditions(), ("b", "a"))) == 200


def test_a_stall_delays_a_clients_frames_and_keeps_their_order() -> None:
    arrived = []
    network = Network(
        random.Random(1),
        Conditions(stall=0.1),
        lambda *event: arrived.append(event),
        None,
        10.0,
        "a",
    )
    for number in range(200):
        network.send(number / 100, "client", "a", number)
    assert [event[-1] for event in sorted(arrived, key=lambda event: event[0])] == list(range(200))
    assert max(event[0] - event[-1] / 100 for event in arrived) > 0.1
    assert not network.disturbed_s


def test_link_delay_outlasts_the_repair_of_faults() -> None:
    arrived = []
    network = Network(
        random.Random(1), Conditions(), lambda *e: arrived.append(e[0]), None, 9.0, "ab"
    )
    network.node_delay_s, network.client_delay_s = 0.075, 0.03
    network.heal()
    network.send(0.0, "a", "b", 0)
    network.send(0.0, "a", "client", 0)
    assert arrived == pytest.approx([0.075, 0.03], abs=0.001)


def test_seeds_combine_the_features() -> None:
    runs = [Scenario(seed, Options()) for seed in range(1, 161)]
    mixed = [run for run in runs if len({mode.durable for mode in run.caches.modes}) == 2]
    assert any(run.queues and run.drawn.detection for run in mixed)
    assert any(run.caches.external for run in mixed)
    assert any(len(run.caches.modes) == 5 for run in mixed)
    assert {run.deployment.users for run in mixed} == {False, True}
    assert any(run.deployment.node_delay_s == 0.075 for run in mixed)
    assert any(run.settings == Settings(partitions=run.drawn.groups - 1) for run in mixed)


def test_runs_begin_at_every_version_that_nodes_support() -> None:
    runs = [Scenario(seed, Options()) for seed in range(1, 2001)]
    mixed = [run for run in runs if len({mode.durable for mode in run.caches.modes}) == 2]
    versions = [run.deployment.first_version for run in mixed]
    assert set(versions) == set(range(OLDEST, CLUSTER_VERSION + 1))
    upgrades = sum(run.deployment.upgrades for run in mixed)
    assert 0.6 * upgrades > 0.1 * len(versions)


def test_choosing_the_groups_fixes_the_deployment() -> None:
    for seed in range(20):
        assert Scenario(seed, Options(groups=2)).deployment == Deployment()
        assert Scenario(seed, Options(users=True)).deployment.users


def belief(client: Any, token: int, shared: bool = False) -> Hold:
    return Hold(client, "lock", shared, token, None)


def test_two_holders_are_detected() -> None:
    checker, one, two = LockChecker(), Client("one"), Client("two")
    checker.granted(belief(one, 1))
    with pytest.raises(Violation, match="both believe"):
        checker.granted(belief(two, 2))
    one.alive = False
    checker.granted(belief(two, 2))


def test_readers_share_and_bar_a_writer() -> None:
    checker = LockChecker()
    checker.granted(belief(Client("one"), 1, shared=True))
    checker.granted(belief(Client("two"), 1, shared=True))
    with pytest.raises(Violation, match="both believe"):
        checker.granted(belief(Client("three"), 2))


def test_a_token_that_does_not_rise_is_detected() -> None:
    checker, one = LockChecker(), Client("one")
    checker.granted(belief(one, 5))
    one.alive = False
    for token in (4, 5):
        with pytest.raises(Violation, match=f"token {token} after 5"):
            checker.granted(belief(Client("two"), token))


def test_a_lost_or_duplicated_addition_is_detected() -> None:
    checker = CounterChecker({})
    checker.added("one", 2, 2, floor=0)
    with pytest.raises(Violation, match="was told to one too"):
        checker.added("two", 2, 3, floor=0)
    with pytest.raises(Violation, match="was told before"):
        checker.added("two", 1, 2, floor=2)
    with pytest.raises(Violation, match="reads 1"):
        checker.read("two", 1, floor=2)
    with pytest.raises(Violation, match="the counter is 1"):
        checker.total(1)


def test_a_total_may_hold_what_nobody_knows_of() -> None:
    checker = CounterChecker({})
    checker.added("one", 2, 2, floor=0)
    checker.indeterminate = 3
    checker.total(2)
    checker.total(5)
    with pytest.raises(Violation):
        checker.total(6)


def test_a_session_that_ends_early_is_detected() -> None:
    LockChecker().lost("one", 7, -0.1)
    with pytest.raises(Violation, match="before its time"):
        LockChecker().lost("one", 7, 0.1)


def test_options_are_formatted_as_arguments() -> None:
    assert Options().arguments() == ""
    assert Options(replace_disks=True).arguments() == " --replace-disks"
    assert Options(nodes=5, faults="crash").arguments() == " --nodes 5 --faults crash"


def test_the_command_prints_a_summary() -> None:
    run = CliRunner().invoke(cli, ["simulate", "--seed", "1", "--seconds", "1"])
    assert run.exit_code == 0
    assert "no violations" in run.output


def test_the_command_prints_every_event() -> None:
    run = CliRunner().invoke(cli, ["simulate", "--seed", "1", "--seconds", "1", "--trace"])
    assert " frame " in run.output and " start " in run.output


def test_the_command_fails_if_a_required_path_is_not_reached(monkeypatch) -> None:
    arguments = ["simulate", "--seeds", "1..1", "--seconds", "0.5", "--groups", "1", "--users"]
    run = CliRunner().invoke(cli, [*arguments, "--require-paths"])
    assert run.exit_code == 1
    assert "1 permission_denied" in run.output and "0 paced_writes" in run.output
    assert f"paced_writes: {PATHS['paced_writes']}" in run.output
    assert "permission_denied:" not in run.output

    counted = dict.fromkeys(Simulation(1, Options(0.5, groups=1, users=True)).run().paths, "")
    monkeypatch.setattr(command, "PATHS", counted)
    assert CliRunner().invoke(cli, [*arguments, "--require-paths"]).exit_code == 0


@pytest.mark.slow
def test_the_command_shares_seeds_among_processes() -> None:
    arguments = ["simulate", "--seeds", "1..4", "--seconds", "1", "--processes", "2"]
    run = CliRunner().invoke(cli, arguments)
    assert run.exit_code == 0, run.output
    assert run.output.startswith("4 runs")


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["--seed", "1", "--seeds", "1..2"],
        ["--seeds", "2..1"],
        ["--seed", "1", "--nodes", "2", "--replace-disks"],
        ["--seeds", "1..2", "--trace"],
        ["--seed", "1", "--require-paths"],
        ["--seed", "1", "--faults", "flood"],
    ],
)
def test_wrong_usage_is_refused(arguments: list[str]) -> None:
    assert CliRunner().invoke(cli, ["simulate", *arguments]).exit_code == 2


def test_a_failing_run_exits_1_and_names_its_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(window: Window, done_below: int) -> None:
        raise Violation("on purpose")

    monkeypatch.setattr(Window, "forget_below", forget)
    run = CliRunner().invoke(cli, ["simulate", "--seeds", "1..3", "--seconds", "2"])
    assert run.exit_code == 1
    assert "replay: coterie simulate --seed" in run.output
    assert "--seconds 2.0" in run.output
    with pytest.raises(Failed, match="on purpose"):
        Simulation(1).run()
