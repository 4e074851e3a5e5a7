"""Today's code computes for each old log what its release did, and every replay rule is needed.

Replicas compare their states, so one differing byte stops a node. A differing result can lose an
acknowledged write. A failure here is never a reason to record the logs again.
"""

from collections import defaultdict

import msgspec
import pytest

from coterie.protocols.plugin import Query
from coterie.protocols.records import CLUSTER_VERSION

from support.recorded_logs.player import small_limits
from support.recorded_logs.recordings import difference, logs_of
from support.recorded_logs.rule_uses import RULES, moved, old_fields, rule_versions, uses
from support.releases import PREVIOUS, RELEASES

RECORD = "add a scenario that depends on it, and run tests/compat/write_logs.py"


@pytest.fixture(scope="module", autouse=True)
def limits():
    with small_limits():
        yield


@pytest.mark.parametrize("release", RELEASES)
def test_old_logs_give_the_same_results_and_state(release):
    found = {name: difference(log) for name, log in logs_of(release).items()}
    assert not any(found.values()), "\n".join(f"{n}: {text}" for n, text in found.items() if text)


@pytest.fixture(scope="module")
def logs_by_use():
    """For each place, the logs that reach it and replay correctly, the shortest first."""
    found, reached = defaultdict(list), set()
    logs = [log for release in RELEASES for log in logs_of(release).values()]
    with rule_versions(lambda use: reached.add(use) or RULES[use.rule]):
        for log in sorted(logs, key=lambda log: len(log.steps)):
            reached.clear()
            for use in () if difference(log) else reached:
                found[use].append(log)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, CLUSTER_VERSION + 1], ids=["always", "never"])
@pytest.mark.parametrize("use", uses(), ids=str)
def test_a_log_depends_on_each_use_of_a_rule(logs_by_use, use, version):
    with moved(use, version):
        assert any(map(difference, logs_by_use[use])), RECORD


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "field"),
    [(kind, field) for kind, field in old_fields() if not issubclass(kind, Query)],
    ids=lambda one: getattr(one, "__name__", one),
)
def test_a_log_depends_on_each_omitted_field(monkeypatch, kind, field):
    """Queries are never stored."""
    trim, count = kind.__trimmed__, kind.__struct_fields__.index(field) + 1

    def with_field(message):
        through_field = [kind.__struct_config__.tag, *msgspec.structs.astuple(message)[:count]]
        return max(trim(message), through_field, key=len)

    logs = sorted(logs_of(PREVIOUS).values(), key=lambda log: len(log.steps))
    monkeypatch.setattr(kind, "__trimmed__", with_field)
    changed = next(filter(difference, logs), None)
    monkeypatch.undo()
    assert changed and not difference(changed), RECORD
