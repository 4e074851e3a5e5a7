"""Removable safeguards of the cache; see `safeguards.py`."""

from __future__ import annotations

from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.cacher.dirty import DirtyLines
from coterie.protocols.mesi.cacher.invalidation import Invalidator
from coterie.protocols.mesi.cacher.renewal import Renewer
from coterie.protocols.mesi.handover.leases import LeaseRecall
from coterie.protocols.mesi.home.holder_list import HolderList
from coterie.protocols.mesi.home.home import Home
from coterie.protocols.mesi.home.router import Router
from coterie.protocols.mesi.home.takeover import Takeover
from coterie.protocols.mesi.home.writes import WriteScheduler
from coterie.protocols.mesi.settings_coordinator import SettingsCoordinator
from coterie.protocols.mesi.state.settings import SettingsTable
from coterie.protocols.mesi.timing import ROUND_S

from support.safeguard_registry import Patch, safeguard


@safeguard(
    test="protocols/mesi/test_mixed_modes.py::test_a_late_acknowledgement_leaves_the_writer_recorded"
)
def writer_lines_use_the_invalidation_scale(patch: Patch) -> None:
    """A durable cache's floors include the volatile offset, and its writers' lines do not."""

    def with_offset(self, cache):
        return self._home.port.moment(self._home.group).number + self.volatile.offset

    def take_acks(self, group):
        return [(*name, floor) for name, floor in self.acks.pop(group, {}).items()]

    patch.setattr(Router, "latest_version", with_offset)
    patch.setattr(Invalidator, "take_acks", take_acks)


@safeguard(test="protocols/mesi/test_mixed_modes.py::test_a_failed_handover_settles_no_later_clear")
def a_recall_has_a_floor_per_cache(patch: Patch) -> None:
    """A handover recalls durable caches with a floor above the volatile versions."""
    recall = LeaseRecall.__init__

    def with_one_floor(self, home):
        latest = home.port.moment(home.group).number + home.backend.volatile.offset
        with patch.context() as inner:
            inner.setattr(Router, "latest_version", lambda *_: latest)
            recall(self, home)

    patch.setattr(LeaseRecall, "__init__", with_one_floor)


@safeguard(test="protocols/mesi/test_settings.py::test_a_refusal_by_one_partition_changes_none")
def settings_need_every_partition(patch: Patch) -> None:
    """Each partition stores settings by itself."""
    patch.setattr(SettingsCoordinator, "coordinates", lambda self, home: False)


@safeguard(test="protocols/mesi/test_settings.py::test_a_limit_in_some_partitions_is_lifted")
def split_caches_are_repaired(patch: Patch) -> None:
    """Homes never ask for a decision."""
    patch.setattr(SettingsCoordinator, "_undecided", lambda self: [])


@safeguard(test="protocols/mesi/test_settings.py::test_a_write_waits_for_the_decision")
def a_prepared_cache_takes_no_write(patch: Patch) -> None:
    """A partition votes for new settings and goes on taking durable writes."""
    prepare = SettingsTable.prepare

    def unlocked(self, *arguments):
        vote = prepare(self, *arguments)
        self.prepared.clear()
        return vote

    patch.setattr(SettingsTable, "prepare", unlocked)


@safeguard(test="protocols/mesi/test_keys.py::test_a_ttl_read_recalls_a_dirty_line")
def ttl_reads_wait_for_writes(patch: Patch) -> None:
    """A TTL is read from the backend at once, even if its line is dirty."""
    start = Home.start_fetch
    patch.setattr(
        Home,
        "start_fetch",
        lambda self, fetch: self.backend.read(fetch) if fetch.reply_to else start(self, fetch),
    )


@safeguard(
    seconds=4, test="protocols/mesi/test_write_back.py::test_a_bounded_read_recalls_the_line"
)
def reads_recall_dirty_lines(patch: Patch) -> None:
    """A home serves its stored value while a client holds a newer one."""
    patch.setattr(WriteScheduler, "_recall", lambda *_: None)


@safeguard(
    seconds=4, test="protocols/mesi/test_write_back.py::test_a_read_waits_for_a_delayed_write_back"
)
def dirty_lines_are_flushed_before_the_acknowledgement(patch: Patch) -> None:
    """A client acknowledges an invalidation before its dirty line is stored."""
    patch.setattr(DirtyLines, "withhold", lambda *_: None)


@safeguard(
    "pause",
    test="protocols/mesi/test_homes.py::test_a_late_commit_does_not_confirm_a_deposed_home",
)
def a_commit_confirms_from_the_arrival_of_its_write(patch: Patch) -> None:
    """A home counts as confirmed from when it learns of a commit."""

    def committed(self, arrived_at):
        self.until = self.port.clock() + ROUND_S

    patch.setattr(Home, "committed", committed)


FAILOVER = {"one_fault": "crash", "seconds": 2}
TAKEOVER = "protocols/mesi/test_takeover.py::"


@safeguard(**FAILOVER, test=TAKEOVER + "test_a_first_lease_waits_for_the_log")
def only_listed_cachers_get_leases(patch: Patch) -> None:
    """A lease does not wait until the log lists its cacher."""
    patch.setattr(HolderList, "admits", lambda *_: True)


@safeguard(**FAILOVER, test=TAKEOVER + "test_a_silent_holder_keeps_its_lease")
def every_holder_must_renounce(patch: Patch) -> None:
    """A new home serves after the first answer."""
    on_renounced = Takeover.on_renounced

    def for_all(self, cacher, term):
        for name in list(self._owing or ()):
            on_renounced(self, name, term)

    patch.setattr(Takeover, "on_renounced", for_all)


@safeguard(**FAILOVER, test=TAKEOVER + "test_a_home_serves_once_all_have_renounced")
def a_renounced_lease_ends(patch: Patch) -> None:
    """A cacher renounces its lease, and goes on using it."""
    lease_of = Cacher._lease

    def keeping(self, group, *session):
        old = self.leases.get(group)
        until, found = old and old.until, lease_of(self, group, *session)
        if old is not None:
            old.until = until
        return found

    patch.setattr(Cacher, "_lease", keeping)


@safeguard(**FAILOVER, test=TAKEOVER + "test_a_home_serves_once_all_have_renounced")
def a_new_home_outwaits_the_old_one(patch: Patch) -> None:
    """A new home serves as soon as all holders have renounced their leases."""
    patch.setattr("coterie.protocols.mesi.home.takeover.RENOUNCED_TAKEOVER_S", 0.0)


@safeguard(**FAILOVER, test=TAKEOVER + "test_the_owner_of_a_dirty_line_keeps_its_lease")
def dirty_holders_renounce_nothing(patch: Patch) -> None:
    """A cacher renounces the lease of a dirty line."""
    patch.setattr(DirtyLines, "has_lines_of", lambda *_: False)


@safeguard(**FAILOVER, test=TAKEOVER + "test_the_cacher_of_the_old_home_is_not_awaited")
def an_unlisted_lease_ends_with_its_home(patch: Patch) -> None:
    """The cacher of a home's node has a full lease, although the next home does not ask it."""
    patch.setattr(Renewer, "limit", lambda *_: None)
