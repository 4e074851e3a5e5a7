"""Removable safeguards of queues; see `safeguards.py`."""

from __future__ import annotations

from typing import Any

from coterie.clients.core.queues import automatic
from coterie.clients.core.queues.registry import QueueRegistry
from coterie.protocols.bodies.store import Bodies
from coterie.protocols.errors import Code
from coterie.protocols.plugin import NO_DEDUP, Command, Failure, Moment, Request
from coterie.protocols.queue import plugin
from coterie.protocols.queue.delivery.producers import BlockedProducers
from coterie.protocols.queue.messages import DONE
from coterie.protocols.queue.quotas import Quotas
from coterie.protocols.queue.state import settling, snapshot
from coterie.protocols.queue.state.table import QueueTable
from coterie.protocols.replica.body_files import BodyFile

from support.safeguard_registry import Patch, safeguard


@safeguard(
    groups=3, test="protocols/queue/test_table.py::test_a_stale_ack_changes_nothing", common=True
)
def a_stale_ack_is_refused(patch: Patch) -> None:
    """Whoever had a message once may acknowledge it."""
    settle = settling.settle

    def lenient(self: Any, moment: Moment, rows: Any, worker: str = "") -> tuple[int, ...]:
        for row in rows:
            held = self.store.leased.get(row.id)
            if held is not None and row.verb == 0 and held.token != row.token:
                self.store.take_leased(held)
                self.store.forget(held)
                return (DONE,) * len(rows)
        return settle(self, moment, rows, worker)

    patch.setattr(settling, "settle", lenient)


@safeguard(
    groups=3, test="protocols/queue/test_plugin.py::test_a_retried_put_is_stored_once", common=True
)
def a_put_is_done_once(patch: Patch) -> None:
    """What is sent again is put again."""
    command = plugin.QueuePlugin.command

    def forgetful(self: Any, request: Request) -> Command:
        found = command(self, request)
        found.sequences = [NO_DEDUP] * len(found.sequences)
        return found

    patch.setattr(plugin.QueuePlugin, "command", forgetful)


@safeguard(
    groups=3,
    test="protocols/queue/test_table.py::test_a_lease_that_runs_out_gives_the_message_back",
    common=True,
)
def leases_that_run_out_are_found(patch: Patch) -> None:
    """Nobody looks at deadlines: what a dead consumer had is never delivered again."""
    patch.setattr(QueueTable, "next_deadline_us", lambda *_, **__: None)
    patch.setattr(QueueTable, "passed", lambda *_, **__: ())


@safeguard(
    groups=3, test="protocols/queue/test_table.py::test_a_lease_ends_at_its_bytes", common=True
)
def a_snapshot_holds_what_is_leased(patch: Patch) -> None:
    """Leases are left out of snapshots."""
    restore = snapshot._restore_records

    def partial(store: Any, place: int, records: Any) -> None:
        if place != snapshot.LEASED:
            restore(store, place, records)

    patch.setattr(snapshot, "_restore_records", partial)


@safeguard(
    groups=3,
    test="protocols/queue/test_plugin.py::test_only_confirmed_puts_are_stored",
    common=True,
)
def a_refused_put_is_not_done(patch: Patch) -> None:
    """A put that the leader refuses for lack of memory is proposed anyway."""
    fault = plugin.QueuePlugin._validate
    turn = iter(range(1 << 30))

    def lying(self: Any, request: Request, operation: Any) -> Failure | None:
        found = fault(self, request, operation)
        if found is None and type(operation) is plugin.Put and next(turn) % 7 == 0:
            number = len(request.sequences)
            command = Command("queue", 0, 0, 0, 0, [NO_DEDUP], [operation])
            self.port.propose(request.group, command, None)
            assert number
            return Failure(Code.FULL, "no room")
        return found

    patch.setattr(plugin.QueuePlugin, "_validate", lying)


@safeguard(
    "outage",
    groups=3,
    test="clients/queues/test_long_lived.py::test_a_release_is_sent_again_after_its_request_expired",
)
def settlements_are_retried(patch: Patch) -> None:
    """Automatic acks and renewals are sent only once."""
    send = QueueRegistry.send
    patch.setattr(QueueRegistry, "send", lambda *arguments, waits=False: send(*arguments))
    patch.setattr(automatic, "is_transient", lambda result: False)


@safeguard(
    "bit_flip",
    groups=2,
    test="protocols/bodies/test_repair.py::test_a_file_is_pieced_together_from_damaged_copies",
)
def bodies_are_checked(patch: Patch) -> None:
    """A damaged body is delivered."""
    patch.setattr(BodyFile, "is_intact", lambda *_: True)


@safeguard(
    "replace_disk",
    groups=2,
    test="protocols/bodies/test_repair.py::test_a_learner_is_promoted_only_with_all_files_on_its_disk",
)
def bodies_follow_the_snapshot(patch: Patch) -> None:
    """A replica installs a snapshot and never fetches its body files."""
    patch.setattr(Bodies, "_find_missing", lambda *_: None)


_FULL = "protocols/queue/test_dead_letter_space.py"


@safeguard(test=f"{_FULL}::test_a_failing_backlog_waits_on_disk_until_they_are_purged")
def a_failing_backlog_stays_on_disk(patch: Patch) -> None:
    """A backlog turns into dead letters until the node has no memory left."""
    patch.setattr(Quotas, "ration", lambda *_: None)


@safeguard(
    groups=3, test="protocols/queue/test_producers.py::test_small_puts_do_not_starve_a_large_one"
)
def puts_leave_room_to_those_that_wait(patch: Patch) -> None:
    """Whoever comes while there is room gets it."""
    patch.setattr(BlockedProducers, "leaving_room", lambda self, queue, client, put, **_: put)
