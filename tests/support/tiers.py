"""Assigns each test to one part of the suite, and says which source files each part covers.

Plain `pytest` runs `quick`, and `.ci/run` adds `gate`. `.ci/change` adds each part that covers a
changed file. `.ci/full` runs all parts, also those that run only before a release.

A pattern matches the start of a path, or with `::` of a test's id. Only `*` is special.
The paths of tests begin below `tests/`.
"""

import re
from functools import cache
from typing import NamedTuple


class Part(NamedTuple):
    """Both fields are patterns, separated by spaces. A part without `tests` is a script."""

    tests: str = ""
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
    clients/contrib/celery/*/ clients/contrib/test_frozen_time.py clients/contrib/workers/
    clients/contrib/test_large_values.py clients/contrib/test_limits.py
    clients/contrib/test_outages.py clients/sockets/test_background_acks.py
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

SOURCE = "__init__.py __main__.py bus/ clients/ nodes/ protocols/"

BEFORE_A_RELEASE = ("aged", "lowest", "micro", "pythons", "site", "stores", "upgrades")
"""No change selects these parts."""

ANY_CHANGE = ("compat", "released", "seeds")
"""These parts cover all of `SOURCE`."""

OTHERWISE = {"clients": "clients/", "faults": SOURCE}
"""A source file that no other part covers gets the first of these that matches it."""

SIMULATOR = "bench/verification/simulation/"

PARTS = {
    # Only before a release.
    "aged": Part("nodes/sockets/test_aged_cluster.py"),
    "lowest": Part(),
    "micro": Part("micro/"),
    "pythons": Part(),
    "site": Part("clients/contrib/celery/test_celery_site.py"),
    "stores": Part(),
    "upgrades": Part("nodes/sockets/test_runbook.py::test_upgrade_from"),
    # Other ways between releases than the plain upgrade.
    "versions": Part(
        """compat/test_going_back.py compat/test_full_disks.py::test_rolling
        compat/test_fixtures.py::*recover compat/test_upgrade.py::*migrates
        compat/test_upgrade.py::*one_redis compat/test_upgrade.py::*refilled
        simulation/test_upgrade.py""",
        """*/migrations.py nodes/storage/ nodes/stores/ protocols/features.py
        protocols/raft/joining/ protocols/raft/snapshotting/ protocols/records.py
        protocols/versions.py""",
    ),
    # For any change.
    "compat": Part("compat/"),
    "released": Part(covers=".ci/released tests/compat/released_exceptions.toml"),
    "seeds": Part(),
    # Tools, deployment and the manual.
    "bench": Part(
        "bench/sockets/ bench/test_",
        "bench/commands.py bench/compare/ bench/harness/ bench/workloads/",
    ),
    "full-site": Part(
        "chaos/test_full_site.py",
        """*memory *quotas.py bench/verification/chaos/full_site/ bus/limits/ bus/zeromq/options.py
        nodes/gateway/idempotency.py nodes/gateway/uploads.py nodes/server/fair_queue.py
        nodes/server/buffers.py clients/core/sending/reservations.py
        protocols/limits/ protocols/raft/snapshotting/""",
    ),
    "chaos": Part("chaos/", "bench/verification/chaos/ bench/verification/histories/"),
    "paths": Part(covers=SIMULATOR),
    "simulator": Part(
        "bench/ simulation/test_seeds.py simulation/test_checkers.py",
        f"{SIMULATOR} bench/fuzz.py bench/verification/fuzz/ bench/verification/programs/",
    ),
    "compose": Part("docker/test_compose.py", "docker/ .ci/compose .ci/engine .dockerignore"),
    "systemd": Part("docker/test_systemd.py", "docker/*.service .ci/systemd .ci/engine"),
    "deployment": Part(
        "docker/ nodes/sockets/test_autoscaling.py nodes/sockets/test_deployment.py",
        "docker/ docs/deployment.md docs/monitoring.md *metrics.py */bootstrap_files.py",
    ),
    "runbook": Part("nodes/sockets/test_runbook.py", "docs/runbook.md docker/*.service"),
    "manual": Part("project/", "README.md docs/*.md"),
    # What is built on the client.
    "celery": Part(covers="clients/contrib/celery/ .ci/celery"),
    "kombu": Part(
        "clients/contrib/celery/ contract/test_celery", "clients/contrib/celery/ */selecting/"
    ),
    "dramatiq": Part(covers="clients/contrib/dramatiq/ clients/contrib/workers/ .ci/dramatiq"),
    "taskiq": Part(covers="clients/contrib/taskiq/ clients/contrib/workers/ .ci/taskiq"),
    "django": Part(
        "clients/contrib/workers/test_django clients/contrib/workers/*::*django",
        "clients/contrib/django_tasks/ clients/contrib/workers/ docs/django-tasks.md .ci/django",
    ),
    "workers": Part(
        "clients/contrib/workers/",
        """clients/contrib/celery/ clients/contrib/dramatiq/ clients/contrib/taskiq/
        clients/contrib/urls.py clients/contrib/workers/ docs/dramatiq.md docs/taskiq.md""",
    ),
    "adapters": Part(
        "clients/contrib/", "bus/timers.py clients/cache/ clients/contrib/ clients/runtime/clock.py"
    ),
    "plugins": Part(
        "*plugin examples/test_sortedset.py simulation/test_waiting_calls.py",
        """*/plugin_hosting/ */waits.py protocols/hooks.py bench/verification/plugin clients/plugin
        docs/plugins.md examples/*/coterie_ nodes/fingerprint.py nodes/*plugin
        nodes/server/stall_alarm.py protocols/plugin.py protocols/waiting.py""",
    ),
    "examples": Part("examples/", "examples/ docs/fastapi.md"),
    # One protocol.
    "redis": Part("*redis nodes/stores/", "nodes/stores/ protocols/mesi/*store */external.py"),
    "cache": Part(
        "*cache *memoize *litmus *dirty_lines *default_seeds *eviction", "*cache protocols/mesi/"
    ),
    "queues": Part(
        "*queue *acks *workers *selectors *direct_starts *dead_letters",
        "clients/*queue nodes/*queue_ nodes/*queues protocols/queue/",
    ),
    "locks": Part("*_lock *holders", "*/lock protocols/coordination/ protocols/session/"),
    "topics": Part("*topic", "*topic"),
    # One concern.
    "openapi": Part("nodes/sockets/test_http_schema.py", "nodes/gateway/"),
    "http": Part("*http *dashboard *event_source *overview", "nodes/gateway/"),
    "security": Part(
        "*users *secure *node_keys *curve",
        "*users */member_keys.py */key_ bus/security/ nodes/access/ nodes/cli/keys.py",
    ),
    "limits": Part(
        "*shared_limits *memory_caps", "*memory *quotas.py protocols/limits/ nodes/*limits.py"
    ),
    "storage": Part(
        "*disk *backup *bodies *backlog *recover *snapshots *verify *platform",
        """nodes/storage/ nodes/cli/recover.py nodes/cli/snapshot.py nodes/cli/verify.py
        protocols/bodies/ protocols/queue/backlog/ protocols/raft/snapshotting/""",
    ),
    "membership": Part(
        "*member *moves *zones *second_cluster *scale *test_repair",
        "*member *zones */join nodes/admin/probe.py protocols/placement/",
    ),
    "links": Part(
        "bus/ *link *relay *proxy *overload *stray *descriptors *two_clusters",
        """bus/ clients/core/locating/ clients/core/sending/ */express.py */resends.py
        nodes/descriptors.py nodes/server/bulk_output.py nodes/server/fair_queue.py""",
    ),
    "commands": Part(
        """*commands *views *local_cluster *slow_start *typed_input *macos *surroundings
        nodes/monitoring/""",
        """__main__.py */cli/ */config/ nodes/admin/ nodes/demo/ nodes/hangups.py nodes/local/
        nodes/monitoring/""",
    ),
    "runtime": Part(
        "*switches *signal_errors *process *child_exit *forks *servers *direct",
        "clients/runtime/ clients/sync.py",
    ),
    "raft": Part(
        """simulation/test_one_fault.py::test_calls_succeed_during_the_fault
        simulation/test_strict.py""",
        f"protocols/raft/ {SIMULATOR}faults/",
    ),
    "clients": Part("clients/ simulation/test_programs.py", "clients/runtime/"),
    "faults": Part(
        "nodes/ protocols/ simulation/",
        "nodes/admin/diagnosis/ nodes/monitoring/health.py protocols/raft/",
    ),
}
"""A slow test belongs to the first part that matches it, or else to the gate."""

OF_TESTS = ("quick", "gate", *(name for name, part in PARTS.items() if part.tests))


@cache
def _compiled(patterns: str) -> re.Pattern[str]:
    choices = (".*".join(map(re.escape, pattern.split("*"))) for pattern in patterns.split())
    return re.compile("|".join(choices) or "(?!)")


def matches(patterns: str, text: str) -> bool:
    return _compiled(patterns).match(text) is not None


def mirrored(test: str) -> str:
    """The folders of `contract/` mirror those of `tests/`, and belong to the same parts."""
    return re.sub(r"^contract/(?=\w+/)", "", test)


def is_deterministic(test: str) -> bool:
    return matches(DETERMINISTIC, test) and "/sockets/" not in test and "/contrib/" not in test


def is_quick(file: str) -> bool:
    is_short = is_deterministic(file) and not matches(LEFT_TO_THE_GATE, file)
    return is_short or matches(QUICK_ON_SOCKETS, file)


def part_of(test: str, *, slow: bool, old_release: bool = False) -> str:
    """`old_release`: the test runs the code of a release before the previous one."""
    test = mirrored(test)
    file = test.partition("::")[0]
    if old_release:
        return "upgrades"
    if not slow and not matches(COUNT_AS_SLOW, file):
        return "quick" if is_quick(file) else "gate"
    if matches(SLOW_IN_THE_GATE, test):
        return "gate"
    for name, part in PARTS.items():
        if any(matches(one, test if "::" in one else file) for one in part.tests.split()):
            return name
    return "gate"


def parts_in(file: str, text: str) -> set[str]:
    """The parts that the tests of a file can belong to, without an import of that file."""
    tests = [f"{file}::{name}" for name in re.findall(r"def (test\w*)", text)]
    parts = {part_of(file, slow=False)}
    if "mark.slow" in text:
        parts |= {part_of(test, slow=True) for test in (file, *tests)}
    if mirrored(file) in SLOW_IN_THE_GATE:
        parts.add("gate")
    if "old_source" in text:
        parts.add("upgrades")
    return parts
