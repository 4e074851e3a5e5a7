"""The bounded state search finds no violation, and finds one for each removed safeguard.

`python tests/support/cache_search.py --large` uses larger bounds and takes hours.
"""

from __future__ import annotations

import math
from typing import Any

import pytest

from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.cacher.dirty import DirtyLines
from coterie.protocols.mesi.cacher.eviction import LruCache
from coterie.protocols.mesi.cacher.fetches import InFlightFetch
from coterie.protocols.mesi.cacher.invalidation import Invalidator
from coterie.protocols.mesi.handover.incoming import IncomingHandover
from coterie.protocols.mesi.handover.leases import LeaseRecall
from coterie.protocols.mesi.handover.values import ValueSender
from coterie.protocols.mesi.home.bulk_writes import BulkWrite
from coterie.protocols.mesi.home.directory import Directory
from coterie.protocols.mesi.home.holder_list import HolderList
from coterie.protocols.mesi.home.home import Home
from coterie.protocols.mesi.home.outbox import Outbox
from coterie.protocols.mesi.home.router import Router
from coterie.protocols.mesi.home.takeover import Takeover
from coterie.protocols.mesi.home.volatile import VolatileBackend
from coterie.protocols.mesi.home.writes import WriteBatch, WriteScheduler
from coterie.protocols.mesi.messages import Entry, Reserved
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.timing import HOME_LEASE_S
from coterie.protocols.replica.commands import Window

from support import cache_search as search
from support import safeguards_cache as removed

pytestmark = pytest.mark.slow


SECONDS = math.inf
"""The bound on states ends a search, so that its result does not depend on the machine."""
SMALL = {scenario.name: scenario for scenario in search.SMALL}


@pytest.mark.parametrize("name", list(SMALL))
def test_the_bounded_space_is_covered(name: str) -> None:
    found = search.search(SMALL[name], 1_000_000, SECONDS)
    assert found.covered, found
    assert found.states > 100


def no_seal(patch: pytest.MonkeyPatch) -> None:
    """Any fill answers all waiting readers."""
    part = InFlightFetch.take_completed
    patch.setattr(
        InFlightFetch, "take_completed", lambda self, number, good: part(self, number, True)
    )


def no_floor(patch: pytest.MonkeyPatch) -> None:
    """A fill that an invalidation overtook is kept."""
    patch.setattr(Invalidator, "_raise_floor", lambda self, name, floor: None)


def no_wait(patch: pytest.MonkeyPatch) -> None:
    """A write is answered before the holders have acknowledged."""
    patch.setattr(
        WriteBatch, "finished", property(lambda self: self.invalidation and not self.unapplied)
    )


def no_lease(patch: pytest.MonkeyPatch) -> None:
    """A line is used for ever."""
    patch.setattr(LruCache, "hit", lambda self, name, *_: self.lines.get(name))


def no_silence(patch: pytest.MonkeyPatch) -> None:
    """A new home answers at once."""
    patch.setattr("coterie.protocols.mesi.home.home.TAKEOVER_S", 0.0)


def no_withholding(patch: pytest.MonkeyPatch) -> None:
    """A lease is renewed whatever is owed."""

    def renew_lease(self: Directory, holder: Any, now: float) -> bool:
        holder.until = max(holder.until, now + HOME_LEASE_S)
        return True

    patch.setattr(Directory, "renew_lease", renew_lease)


def any_acknowledgement(patch: pytest.MonkeyPatch) -> None:
    """An acknowledgement counts for what was asked for after it, too."""

    def acknowledged(self: Any, holder: Any, name: Any, floor: int, number: int) -> bool:
        self.remove(holder, name)
        return holder.owes.pop(name, None) is not None

    patch.setattr(Directory, "acknowledged", acknowledged)


def early_clearing(patch: pytest.MonkeyPatch) -> None:
    """A clearing asks who holds lines before the last writer is given its own."""
    grant = Home._grant_to_writer

    def clear_first(self: Any, write: Any, result: Any) -> Any:
        self.writes._execute_waiting_clear(write.name[0])
        return grant(self, write, result)

    patch.setattr(Home, "_grant_to_writer", clear_first)


def last_response(patch: pytest.MonkeyPatch) -> None:
    """Of a line that was asked for more than once, the number answered last counts."""
    record = Directory.record

    def forget(self: Any, holder: Any, name: Any, number: int, as_of: int, now: float) -> bool:
        alone = record(self, holder, name, number, as_of, now)
        holder.rows[name] = (number, as_of)
        return alone

    patch.setattr(Directory, "record", forget)


def read_during_write(patch: pytest.MonkeyPatch) -> None:
    """A home serves a value that is applied but not yet invalidated."""

    def read_now(self: Home, cache: str, key: str, clock: float) -> Entry:
        row = self.machine.lookup((cache, key))
        return Entry(row.version if row else 0)

    patch.setattr(Home, "read_now", read_now)


def without(owner: type, method: str) -> Any:
    def remove(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(owner, method, lambda *arguments: None)

    remove.__name__ = f"no_{method.strip('_')}"
    return remove


def clear_forgets_owners(patch: pytest.MonkeyPatch) -> None:
    """A clear repeats its recalls until no owner is left, so they must have some effect."""
    patch.setattr(WriteScheduler, "_recall", lambda self, name: self._directory.owners.pop(name, 0))


def read_owned_line(patch: pytest.MonkeyPatch) -> None:
    """A home serves its own copy of an owned line."""
    read = Home.read_now

    def read_now(self: Home, *arguments: Any) -> Entry | None:
        with patch.context() as inner:
            inner.setattr(self.directory, "owners", {})
            return read(self, *arguments)

    patch.setattr(Home, "read_now", read_now)


def silent_eviction(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("coterie.protocols.mesi.home.writes.WriteScheduler.invalidate", lambda *_: None)


def any_term(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("coterie.protocols.mesi.home.volatile.has_stamp", lambda *_: True)


def no_deduplication(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VolatileBackend, "_window", lambda *_: Window(responses={}))


def reused_versions(patch: pytest.MonkeyPatch) -> None:
    """Each home counts from the same version."""
    patch.setattr(CacheMachine, "_reserve", lambda _, moment, __: Reserved(9 - moment.number, 99))


def floors_from_the_log(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Router, "latest_version", lambda self, _: self._home.port.moment(1).number)


def lease_without_missed(patch: pytest.MonkeyPatch) -> None:
    """Any response extends the lease of a holder that has missed invalidations."""
    patch.setattr(Directory, "extend_lease", Directory.renew_lease)


def idle_owners_keep_their_lines(patch: pytest.MonkeyPatch) -> None:
    recall = WriteScheduler._recall

    def only_live(self: WriteScheduler, name: Any) -> None:
        if self._directory.live_owner(name, self._port.now()):
            recall(self, name)

    patch.setattr(WriteScheduler, "_recall", only_live)


def no_leases_left(patch: pytest.MonkeyPatch) -> None:
    """The old home reports that its leases have ended, whatever was acknowledged."""
    patch.setattr(LeaseRecall, "holders", lambda self: [])


def owners_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseRecall, "holders", lambda self: list(self._owing))


def leases_during_the_recall(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Outbox, "leasing", property(lambda _: True, lambda *_: None), raising=False)


def every_change_is_copied(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ValueSender, "unconfirmed", lambda self: ())


def any_successor(patch: pytest.MonkeyPatch) -> None:
    """A report counts for all later terms."""
    patch.setattr(IncomingHandover, "is_for", lambda self, home: self.done and home.may_inherit)


def an_open_list_admits_while_it_closes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HolderList, "_next", property(lambda _: None, lambda *_: None), raising=False)


def writes_grant_to_anyone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Outbox, "grant_line", lambda self, *reply: self._replies.add(*reply))


def an_open_list_is_empty(patch: pytest.MonkeyPatch) -> None:
    on_log_applied = Takeover._on_log_applied

    def _on_log_applied(self: Takeover, confirmed: bool) -> None:
        machine = self._home.machine
        with patch.context() as inner:
            inner.setattr(machine, "listed", machine.listed or {})
            on_log_applied(self, confirmed)

    patch.setattr(Takeover, "_on_log_applied", _on_log_applied)


def an_answer_to_any_home(patch: pytest.MonkeyPatch) -> None:
    on_renounced = Takeover.on_renounced
    patch.setattr(
        Takeover, "on_renounced", lambda self, name, _: on_renounced(self, name, self._home.term)
    )


def old_grants_after_the_answer(patch: pytest.MonkeyPatch) -> None:
    granted = Cacher.granted

    def forgetting(self: Cacher, group: int, grants: Any) -> None:
        granted(self, group, grants)
        if grants.renounce:
            del self.leases[group]

    patch.setattr(Cacher, "granted", forgetting)


def held_keys_share_a_part(patch: pytest.MonkeyPatch) -> None:
    split = BulkWrite.split
    patch.setattr(BulkWrite, "split", lambda self, used, idle: split(self, [], [*idle, *used]))


def a_part_covers_one_key(patch: pytest.MonkeyPatch) -> None:
    split = BulkWrite.split
    patch.setattr(BulkWrite, "split", lambda self, used, idle: split(self, used, idle[:1]))


def parts_wait_for_clears(patch: pytest.MonkeyPatch) -> None:
    start = WriteScheduler._start

    def waiting(self: WriteScheduler, write: Any) -> None:
        if clear := self.batches.get((write.name[0], "")):
            clear.queued.append(write)
        else:
            start(self, write)

    patch.setattr(WriteScheduler, "_start", waiting)


def the_first_part_responds(patch: pytest.MonkeyPatch) -> None:
    finish = WriteScheduler._finish_part

    def finish_part(self: WriteScheduler, part: Any) -> Any:
        self._respond(part.whole, part.whole.result)
        return finish(self, part)

    patch.setattr(WriteScheduler, "_finish_part", finish_part)


@pytest.mark.parametrize(
    ("rule", "name"),
    [
        (held_keys_share_a_part, "bulk"),
        (a_part_covers_one_key, "bulk"),
        (the_first_part_responds, "bulk"),
        (parts_wait_for_clears, "bulk queues"),
        (no_deduplication, "bulk evictions"),
        (without(WriteScheduler, "_recall"), "bulk recalls"),
        (every_change_is_copied, "bulk moves"),
        (removed.only_listed_cachers_get_leases, "newcomers"),
        (an_open_list_admits_while_it_closes, "closing lists"),
        (an_open_list_is_empty, "open lists"),
        (writes_grant_to_anyone, "new owners"),
        (removed.every_holder_must_renounce, "silent holders"),
        (an_answer_to_any_home, "late requests"),
        (removed.a_new_home_outwaits_the_old_one, "lingering homes"),
        (removed.a_renounced_lease_ends, "failovers"),
        (old_grants_after_the_answer, "late grants"),
        (removed.dirty_holders_renounce_nothing, "dirty failovers"),
        (removed.an_unlisted_lease_ends_with_its_home, "own cachers"),
        (without(Directory, "miss"), "idle"),
        (without(Directory, "miss"), "idle clears"),
        (lease_without_missed, "idle old clients"),
        (idle_owners_keep_their_lines, "idle owners"),
        (no_leases_left, "moves"),
        (owners_are_forgotten, "dirty moves"),
        (leases_during_the_recall, "failed moves"),
        (every_change_is_copied, "volatile moves"),
        (any_successor, "two moves"),
        (silent_eviction, "evictions"),
        (no_deduplication, "evictions"),
        (any_term, "volatile homes"),
        (reused_versions, "volatile homes"),
        (floors_from_the_log, "volatile"),
        (no_seal, "orders"),
        (no_floor, "orders"),
        (no_wait, "orders"),
        (read_during_write, "direct"),
        (no_lease, "leases"),
        (no_silence, "homes"),
        (no_withholding, "renewals"),
        (any_acknowledgement, "copies"),
        (early_clearing, "clears"),
        (last_response, "writers"),
        (read_owned_line, "recalls"),
        (without(DirtyLines, "withhold"), "recalls"),
        (without(WriteScheduler, "_recall"), "recalls"),
        (without(WriteScheduler, "_recall"), "dirty-writes"),
        (clear_forgets_owners, "dirty-clears"),
        (without(WriteScheduler, "_make_conditional"), "dirty-leases"),
        (without(WriteScheduler, "_make_conditional"), "dirty-homes"),
        (without(WriteScheduler, "_restore_owner"), "dirty-refusals"),
    ],
)
def test_each_rule_is_needed(rule: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rule(monkeypatch)
    with pytest.raises(search.Found) as found:
        search.search(SMALL[name], 1_000_000, SECONDS)
    print(found.value)
