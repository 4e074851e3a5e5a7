"""Assigns each test to one part of the suite, which `pytest --part=NAME` runs.

Plain `pytest` runs `quick`. `.ci/run` adds `gate`, and `.ci/full` runs all other parts. The tables
hold prefixes of test ids below `tests/`.
"""

DETERMINISTIC = ("bus/", "clients/", "nodes/", "protocols/")
"""Apart from their `sockets` and `contrib` folders."""

LONG_DETERMINISTIC = (
    "clients/queues/test_streams.py",
    "nodes/storage/test_log_compaction.py",
    "nodes/storage/test_saved_bodies.py",
    "nodes/stores/test_dispatcher.py",
)
"""Left to the gate, like the simulations of whole clusters."""

QUICK_ON_SOCKETS = (
    "clients/sockets/test_cache.py",
    "clients/sockets/test_lock.py",
    "clients/sockets/test_queue.py",
)

SLOW = {
    "gate": (
        "clients/contrib/celery/test_celery.py::test_results_control_and_events_on_each_pool[prefork",
        "clients/sockets/test_cache_faults.py::test_a_killed_home_is_replaced",
        "clients/sockets/test_queue_kill.py::test_nothing_is_lost_when_the_primary_is_killed",
        "compat/test_fixtures.py::test_backup_restores_with_all_data[cee929fc",
        "compat/test_peer_links.py",
        "nodes/sockets/test_kill.py::test_clients_go_on_when_the_leader_is_killed",
        "nodes/sockets/test_slow_nodes.py",
        "simulation/test_safeguards.py",
    ),
    "site": ("clients/contrib/celery/test_celery_site.py",),
    "adapters": ("clients/contrib/", "examples/"),
    "aged": ("nodes/sockets/test_aged_cluster.py",),
    "bench": ("bench/",),
    "chaos": ("chaos/",),
    "clients": ("clients/", "project/test_examples.py", "project/test_tiers.py"),
    "compat": ("compat/",),
    "compose": ("docker/test_compose.py",),
    "systemd": ("docker/test_systemd.py",),
    "deployment": ("docker/",),
    "micro": ("micro/",),
    "openapi": ("nodes/sockets/test_http_schema.py",),
    "nodes": ("bus/", "nodes/"),
    "simulation": ("protocols/", "simulation/"),
}
"""The parts of the tests that are marked `slow`. The first match counts."""

PARTS = ("quick", *SLOW)


def is_deterministic(test: str) -> bool:
    return test.startswith(DETERMINISTIC) and "/sockets/" not in test and "/contrib/" not in test


def is_quick(file: str) -> bool:
    return file in QUICK_ON_SOCKETS or (is_deterministic(file) and file not in LONG_DETERMINISTIC)


def part_of(test: str, *, slow: bool) -> str:
    # The tests of docker/ need system packages that only .ci/full installs.
    if not slow and not test.startswith("docker/"):
        return "quick" if is_quick(test.partition("::")[0]) else "gate"
    return next((part for part, prefixes in SLOW.items() if test.startswith(prefixes)), "gate")
