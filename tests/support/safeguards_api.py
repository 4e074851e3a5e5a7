"""Removable safeguards of the client's public layer; see `safeguards.py`."""

from __future__ import annotations

from coterie.clients.queues.time_limit import TimeLimit
from coterie.protocols.migration import rules
from coterie.protocols.versions import CLUSTER_VERSION

from support.safeguard_registry import Patch, safeguard


@safeguard(
    "pause_client",
    groups=2,
    test="simulation/test_programs.py::test_a_job_gets_its_whole_time_limit",
)
def a_time_limit_starts_with_its_handler(patch: Patch) -> None:
    """It starts when the worker begins to wait for the job, so a freeze can use it up."""
    remaining = TimeLimit.remaining

    def no_second_wait(self: TimeLimit, message: object) -> float:
        return 0.0 if self.is_running(message) else remaining(self, message)

    patch.setattr(TimeLimit, "remaining", no_second_wait)


@safeguard(
    groups=1,
    test="simulation/test_programs.py::test_a_victim_keeps_the_locks_of_its_blocks",
    common=True,
)
def a_block_waits_without_risking_its_locks(patch: Patch) -> None:
    """The cluster aborts a deadlock's victim, although its outer blocks still run."""
    patch.setattr(rules, "VICTIMS_KEEP_LOCKS", CLUSTER_VERSION + 1)
