"""Assigns each test to one part of the suite, and says which source files each part covers.

Plain `pytest` runs `quick`, and `.ci/run` adds `gate`. `.ci/change` adds a brief run of each
part that covers a changed file. `.ci/full` runs all parts whole, also `release`, which no change
selects.

A pattern matches the start of a path, or with `::` of a test's id. Only `*` is special.
The paths of tests begin below `tests/`.
"""

import re
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import NamedTuple
from zlib import crc32


class Part(NamedTuple):
    """Both fields are patterns, separated by spaces.

    In `covers`, the last pattern that matches decides, and one that starts with `!` excludes.
    """

    tests: str
    covers: str = ""


DETERMINISTIC = "bus/ clients/ nodes/ protocols/"
"""Apart from their `sockets` and `contrib` folders."""

QUICK_ON_SOCKETS = """
    clients/sockets/test_cache.py clients/sockets/test_lock.py clients/sockets/test_queue.py
"""

LEFT_TO_THE_GATE = """
    clients/test_definitions.py clients/test_released_keys.py
    nodes/storage/test_log_compaction.py nodes/storage/test_saved_bodies.py
    nodes/stores/test_dispatcher.py protocols/common/test_transitions.py
"""
"""Deterministic, but long, or in need of more than the `test` extra."""

SLOW_IN_THE_GATE = """
    clients/contrib/celery/test_celery.py::test_results_control_and_events_on_each_pool[prefork
    clients/sockets/test_cache_faults.py::test_a_killed_home_is_replaced
    clients/sockets/test_queue_kill.py::test_nothing_is_lost_when_the_primary_is_killed
    nodes/sockets/test_kill.py::test_clients_go_on_when_the_leader_is_killed
    simulation/test_safeguards.py
"""

COUNT_AS_SLOW = """
    bench/verification/test_fuzz.py bus/sockets/test_relay.py bus/sockets/test_watchdog.py
    clients/contrib/celery/*/ clients/contrib/test_frozen_time.py clients/contrib/*/workers/
    clients/contrib/django_tasks/ clients/contrib/dramatiq/ clients/contrib/taskiq/
    clients/contrib/_shared/test_large_values.py clients/contrib/test_limits.py
    clients/contrib/_shared/test_outages.py clients/sockets/test_background_acks.py
    clients/sockets/test_cache_commands.py clients/sockets/test_lifetimes.py
    clients/sockets/test_lock_job.py clients/sockets/test_memoize_attempts.py docker/
    nodes/sockets/test_redis_store.py nodes/sockets/test_typed_input.py simulation/test_health.py
    clients/queues/test_streams.py clients/sockets/test_cache_write_back.py
    clients/sockets/test_interrupts.py clients/sockets/test_lock_family.py
    protocols/mesi/test_eviction_threads.py protocols/queue/test_packing.py
    protocols/queue/test_sealing.py protocols/queue/test_space.py
    protocols/plugin_hosting/test_plugin_resyncs.py
    simulation/test_repair.py simulation/test_selectors.py simulation/test_zones.py
"""
"""Many short tests that add up. Those of `docker/` need more system packages than the gate."""

RUN_APART = """
    chaos/test_full_site.py chaos/test_strict.py docker/test_compose.py docker/test_systemd.py
    chaos/test_chaos.py::test_histories_recorded_under_faults_are_valid
    chaos/test_chaos.py::test_every_workload_makes_progress_before_an_upgrade
    clients/contrib/django_tasks/ clients/contrib/*/workers/*django
"""
"""Slow tests that need quiet cores or another environment. `--part` leaves them out, and their
part runs them by name."""

LONG = Path(__file__).with_name("long_tests.txt").read_text(encoding="utf-8").split()
"""Files and tests that `.ci/change` leaves to `.ci/full`. One case takes ten seconds or more."""

SOURCE = "__init__.py __main__.py bus/ clients/ nodes/ protocols/"

PARTS = {
    "release": Part(
        """micro/ compat/test_rise.py clients/contrib/celery/test_celery_site.py
        nodes/sockets/test_aged_cluster.py"""
    ),
    "celery": Part(
        "clients/contrib/celery/ contract/test_celery",
        "clients/contrib/celery/ clients/contrib/_shared/ */selecting/ .ci/celery",
    ),
    "adapters": Part(
        "clients/contrib/",
        """clients/contrib/ clients/cache/ clients/runtime/clock.py bus/timers.py
        docs/django-tasks.md docs/dramatiq.md docs/taskiq.md
        .ci/django .ci/dramatiq .ci/framework_suite.py .ci/taskiq""",
    ),
    "clients": Part(
        "clients/ contract/test_dead_letters.py",
        """__init__.py bus/ clients/ !clients/contrib/ nodes/*queue nodes/descriptors.py
        nodes/memory/
        nodes/server/ protocols/common/ protocols/coordination/ protocols/lock/ protocols/mesi/
        protocols/queue/ protocols/session/ protocols/topic/ */express.py""",
    ),
    "nodes": Part(
        "bus/ contract/ nodes/",
        """__main__.py bus/ nodes/ protocols/ !protocols/coordination/ !protocols/lock/
        !protocols/mesi/ !protocols/queue/ !protocols/topic/ protocols/*memory protocols/*quotas.py
        protocols/mesi/*store protocols/queue/backlog/ */external.py
        clients/cli/ clients/config/ clients/core/ clients/plugin examples/*/coterie_
        docker/ docs/autoscaling.md docs/deployment.md docs/runbook.md""",
    ),
    "simulation": Part(
        "protocols/ simulation/ bench/verification/test_plugin_simulation.py",
        f"""{SOURCE} !clients/contrib/ bench/verification/plugin bench/verification/simulation/
        examples/*/coterie_""",
    ),
    "compat": Part("compat/", SOURCE),
    "manual": Part(
        "examples/ project/",
        """README.md docs/*.md examples/ clients/plugin nodes/*plugin */plugin_hosting/ */waits.py
        protocols/hooks.py protocols/plugin.py protocols/waiting.py""",
    ),
    "docker": Part(
        "docker/",
        """docker/ .dockerignore docs/deployment.md docs/kubernetes.md docs/monitoring.md
        *metrics.py */bootstrap_files.py .ci/compose .ci/engine .ci/systemd""",
    ),
    "simulator": Part(
        "bench/verification/",
        "bench/fuzz.py bench/verification/ !bench/verification/chaos/",
    ),
    "bench": Part("bench/", "bench/ !bench/fuzz.py !bench/verification/"),
    "chaos": Part(
        "chaos/",
        """bench/verification/chaos/ bench/verification/histories/
        bus/limits/ bus/zeromq/options.py clients/core/sending/reservations.py nodes/*memory
        nodes/gateway/http/idempotency.py nodes/gateway/http/uploads.py
        nodes/server/fair_queue.py protocols/*memory protocols/*quotas.py protocols/limits/
        protocols/raft/snapshotting/""",
    ),
}
"""A slow test belongs to the first part that matches it. `.ci/full` adds each part's scripts."""

OF_TESTS = ("quick", "gate", *PARTS)


@cache
def _compiled(patterns: str) -> re.Pattern[str]:
    choices = (".*".join(map(re.escape, pattern.split("*"))) for pattern in patterns.split())
    return re.compile("|".join(choices) or "(?!)")


def matches(patterns: str, text: str) -> bool:
    return _compiled(patterns).match(text) is not None


def covers(part: str, path: str) -> bool:
    for pattern in reversed(PARTS[part].covers.split()):
        if matches(pattern.removeprefix("!"), path):
            return not pattern.startswith("!")
    return False


def mirrored(test: str) -> str:
    """The folders of `contract/` mirror those of `tests/`, and belong to the same parts."""
    return re.sub(r"^contract/(?=\w+/)", "", test)


def is_deterministic(test: str) -> bool:
    return matches(DETERMINISTIC, test) and "/sockets/" not in test and "/contrib/" not in test


def is_quick(file: str) -> bool:
    is_short = is_deterministic(file) and not matches(LEFT_TO_THE_GATE, file)
    return is_short or matches(QUICK_ON_SOCKETS, file)


def part_of(test: str, *, slow: bool) -> str:
    test = mirrored(test)
    file = test.partition("::")[0]
    if not slow and not matches(COUNT_AS_SLOW, file):
        return "quick" if is_quick(file) else "gate"
    if matches(SLOW_IN_THE_GATE, test):
        return "gate"
    return next((name for name, part in PARTS.items() if matches(part.tests, file)), "gate")


def brief(tests: list[str], commit: str) -> set[str]:
    """One case of each test that is not long. Other commits select other cases."""
    cases = defaultdict(list)
    for test in tests:
        cases[test.partition("[")[0]].append(test)
    return {
        its[crc32(f"{commit} {function}".encode()) % len(its)]
        for function, its in cases.items()
        if not is_long(function.removeprefix("tests/"))
    }


def is_long(function: str) -> bool:
    return function in LONG or function.partition("::")[0] in LONG


def parts_in(file: str, text: str) -> set[str]:
    """The parts that the tests of a file can belong to, without an import of that file."""
    parts = {part_of(file, slow=False)}
    if "mark.slow" in text:
        parts.add(part_of(file, slow=True))
    if mirrored(file) in SLOW_IN_THE_GATE:
        parts.add("gate")
    return parts
