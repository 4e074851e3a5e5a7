"""The simulator finds wrong TTLs and wrong listings."""

import pytest

from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import Failed, simulate
from coterie.clients.core.cache import key_cursor
from coterie.protocols.mesi.home.external import ExternalBackend
from coterie.protocols.mesi.messages import KeyList
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.state.table import Row

from support.safeguards import SAFEGUARDS

pytestmark = pytest.mark.slow

OPTIONS = Options(seconds=5.0, groups=2)


def skip_the_prefix_itself(patch):
    patch.setattr(key_cursor, "_before", lambda prefix: prefix)


def repeat_a_key(patch):
    list_keys = CacheMachine.list_keys

    def repeating(self, query):
        page = list_keys(self, query)
        return KeyList(page.keys[:1] + page.keys, page.more)

    patch.setattr(CacheMachine, "list_keys", repeating)


@pytest.mark.parametrize(
    ("break_it", "symptom"),
    [
        (SAFEGUARDS["ttl_reads_wait_for_writes"].remove, "whose TTL is one of"),
        (skip_the_prefix_itself, "is in one of the states"),
        (repeat_a_key, "a key is repeated"),
    ],
)
def test_the_checker_detects_an_injected_bug(break_it, symptom, monkeypatch):
    break_it(monkeypatch)
    with pytest.raises(Failed, match=symptom):
        for seed in range(1, 100):
            if Scenario(seed, OPTIONS).listed_cache:
                simulate(seed, OPTIONS)


def forget_the_deadline(patch):
    store = CacheMachine._set
    patch.setattr(CacheMachine, "_set", lambda self, moment, write, _=0: store(self, moment, write))


def let_the_writer_keep_any_value(patch):
    def peek(self, name):
        keep = self._machine.unsaved.get(name)
        return Row(keep.version, keep.value) if keep and keep.value is not None else None

    patch.setattr(ExternalBackend, "peek", peek)


@pytest.mark.parametrize(
    ("break_it", "external"), [(forget_the_deadline, False), (let_the_writer_keep_any_value, True)]
)
def test_the_checker_detects_a_cas_that_removes_the_expiry(break_it, external, monkeypatch):
    break_it(monkeypatch)
    with pytest.raises(Failed, match="has removed the expiry"):
        for seed in range(1, 1_000):
            scenario = Scenario(seed, OPTIONS)
            if scenario.listed_cache and scenario.caches.external == external:
                simulate(seed, OPTIONS)
