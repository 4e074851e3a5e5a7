"""What a chaos run draws from its seed, and how flags pin it."""

import random
from collections import Counter
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import coterie
from coterie.bench.verification.chaos import command, release
from coterie.bench.verification.chaos.faults import KINDS
from coterie.bench.verification.chaos.log import Log
from coterie.bench.verification.chaos.mix import Mix, draw
from coterie.bench.verification.chaos.nemesis import Deck
from coterie.bench.verification.chaos.node import stand_in_for
from coterie.bench.verification.chaos.report import Report
from coterie.bench.verification.chaos.workloads.base import key_in
from coterie.bus.codec import Codec, MessageTypes
from coterie.bus.frame import Kind, Malformed
from coterie.nodes.engine import assembly
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.plugin import Operation
from coterie.protocols.versions import CLUSTER_VERSION, OLDEST, since
from coterie.protocols.wire import message_types

from support.releases import PREVIOUS, RELEASES

SEEDS = range(60)


@pytest.fixture
def parse(monkeypatch):
    """Run the command without a cluster, and return its options or its error."""
    seen = []

    class Run:
        def __init__(self, options, notify):
            seen.append(options)

        def go(self):
            return Report(3, 1)

    def parse(*arguments):
        result = CliRunner().invoke(command.chaos, list(map(str, arguments)))
        return result.output if result.exit_code else seen.pop()

    monkeypatch.setattr(command, "Run", Run)
    monkeypatch.setattr(command.signal, "signal", lambda *_: None)
    return parse


def test_seeds_vary_every_part_of_the_mix_and_repeat():
    mixes = [draw(seed) for seed in SEEDS]
    assert mixes == [draw(seed) for seed in SEEDS]
    fixed = {name for name in Mix.__struct_fields__ if len({getattr(m, name) for m in mixes}) == 1}
    assert fixed - {"first_version"} == {"release", "store"}
    versions = {(mix.upgrades, mix.first_version) for mix in mixes}
    assert versions == {(True, OLDEST), (False, CLUSTER_VERSION)}


def test_pinning_a_part_leaves_the_others_as_drawn():
    for seed in SEEDS:
        assert draw(seed, delay_s=0.1) == msgspec.structs.replace(draw(seed), delay_s=0.1)


def test_timeouts_rise_with_the_link_delay():
    assert list(Mix().node_timeouts().values()) == ["50", "150-300", "1200"]
    assert list(Mix(delay_s=0.075).node_timeouts().values()) == ["200", "1050-2100", "1200"]
    assert (Mix().timeout_s, Mix(delay_s=0.075).timeout_s) == (5.0, 8.0)


def test_flags_pin_their_part(parse):
    flags = ("--secure", "--clients", 5, "--tasks", 3, "--link-delay", "10ms", "--api", "fork")
    for seed in range(8):
        mix = parse("--seed", seed, *flags).mix
        assert (mix.keys, mix.clients, mix.tasks, mix.delay_s) == (True, 5, 3, 0.01)
        assert mix.apis == ("fork",)
        assert not parse("--seed", seed, "--no-secure").mix.keys
        assert parse("--seed", seed, "--spill").mix.node_limits()
        assert not parse("--seed", seed, "--no-spill").mix.node_limits()


def test_a_list_of_faults_decides_whether_there_is_an_upgrade(parse):
    for seed in range(8):
        assert not parse("--seed", seed, "--faults", "kill").mix.upgrades
        assert parse("--seed", seed, "--faults", "upgrade").mix.upgrades
    assert parse("--faults", "kill", "--upgrade-from", OLDEST).faults == ("kill", "upgrade")
    default = parse("--upgrade-from", "none").faults
    assert "power-loss" in default and not {"upgrade", "redis-flush"} & set(default)


def test_a_drawn_upgrade_is_from_the_latest_release(parse):
    if release.latest_version() is None:
        pytest.skip("needs the git history")
    mix = parse("--faults", "upgrade").mix
    assert (mix.release, mix.first_version) == (PREVIOUS, RELEASES[PREVIOUS])


def test_without_the_history_this_code_stands_in_for_the_release(parse, tmp_path, monkeypatch):
    monkeypatch.setattr(release, "REPOSITORY", tmp_path / ".git")
    mix = parse("--faults", "upgrade").mix
    assert (mix.upgrades, mix.release, mix.first_version) == (True, "", OLDEST)


def test_the_stand_in_drops_a_request_that_its_release_cannot_decode(monkeypatch):
    @since(CLUSTER_VERSION + 1, "is_new")
    class Write(Operation, frozen=True, tag=0):
        is_new: bool = False

    def decoded(write):
        (frame,) = codec.encode_request("test", 1, 1, 0, 0, 0, 0, [1], [write])
        return codec.decode(frame, 1, [Kind.REQUEST])[2].operations

    codec = Codec({"test": MessageTypes(**message_types([Write]))})
    assert decoded(Write(True)) == [Write(True)]
    monkeypatch.setattr(Codec, "decode", Codec.decode)  # So that these are restored.
    monkeypatch.setattr(assembly, "CLUSTER_VERSION", CLUSTER_VERSION)
    stand_in_for(CLUSTER_VERSION)
    assert decoded(Write()) == [Write()]
    with pytest.raises(Malformed, match="needs cluster version"):
        decoded(Write(True))


def test_a_call_that_is_too_new_for_the_cluster_ends_its_client(tmp_path):
    log = Log(str(tmp_path / "history"))
    assert log.failed(log.begin("client", "k", "cas"), coterie.Busy("busy")).outcome == "refused"
    with pytest.raises(RuntimeError, match="newer than the cluster"):
        log.failed(log.begin("client", "k", "cas"), coterie.Unsupported("too new"))


def test_a_release_is_asked_for_its_cluster_version(parse):
    source = Path(coterie.__file__).parent
    mix = parse("--upgrade-from", source).mix
    assert (mix.first_version, mix.release, mix.upgrades) == (CLUSTER_VERSION, str(source), True)


@pytest.mark.parametrize("records", ["", f"CLUSTER_VERSION = {OLDEST - 1}\n"])
def test_a_release_that_cannot_run_beside_ours_is_refused(parse, tmp_path, records):
    (tmp_path / "protocols").mkdir()
    (tmp_path / "protocols" / "records.py").write_text(records)
    assert "too old for a rolling upgrade" in parse("--upgrade-from", tmp_path)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("--faults", "redis-flush"), "redis-flush needs --store redis"),
        (("--faults", "upgrade", "--upgrade-from", "none"), "upgrade needs a version"),
        (("--upgrade-from", CLUSTER_VERSION + 1), f"and at most {CLUSTER_VERSION}"),
        (("--upgrade-from", Path(__file__).parent), "is not a checkout of coterie"),
        (("--upgrade-from", OLDEST - 1), f"at least {OLDEST}"),
    ],
)
def test_flags_that_cannot_work_are_refused(parse, arguments, error):
    assert error in parse(*arguments)


@pytest.mark.parametrize("seed", range(5))
def test_every_fault_comes_once_before_any_repeats_and_then_by_its_weight(seed):
    deck = Deck(list(KINDS), random.Random(seed))
    assert sorted(deck.draw() for _ in KINDS) == sorted(KINDS)
    weights = {name: kind.weight for name, kind in KINDS.items()}
    assert Counter(deck.draw() for _ in range(sum(weights.values()))) == weights


def test_faults_that_cannot_begin_are_retried_without_starving_the_others():
    deck, drawn = Deck(list(KINDS), random.Random(1)), []
    for _ in range(2 * len(KINDS)):
        drawn.append(deck.draw())
        if drawn[-1] in (drawn[0], "power-loss", "kill-all"):
            deck.put_back(drawn[-1])
    assert drawn[1] == drawn[0] and set(drawn) == set(KINDS)


def test_keys_of_different_caches_share_the_chosen_partition():
    for cache in ("chaos", "volatile"):
        keys = {key_in([1], cache, str(stem)) for stem in range(20)}
        assert len(keys) == 20 and {partition_of(f"{cache}/{key}", 12) for key in keys} == {1}
