"""The third-party plugins of one replica, and the log's own commands about them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

import msgspec

from ..migration import rules
from ..plugin import Command, Internal, Result
from ..records import CONFIGURATION, Entry
from ..replica.hosting import Hosting
from ..replica.migrations import Migrations, UnsupportedVersion
from ..replica.replica import Replica
from ..replica.snapshot import Header
from ..versions import Versions, cluster_version, is_removable, not_enabled, removals
from .checksums import CHECKSUMS, checksums_of
from .faults import Diverged, PluginError
from .hosted_machine import HostedMachine
from .instance import Installed
from .journal import Base, BaseInfo
from .plugin_data import PluginData
from .sections import JOURNAL
from .states import RUNNING

RESYNC = "/refill"
"""The plugin name of a `Resync` command. Stored logs have this spelling."""


class Resync(Internal, frozen=True, tag=0):
    """Pieces of the base that the leader captured at `index`, from the piece `first` on."""

    plugin: str
    index: int
    first: int
    pieces: list[bytes]
    is_last: bool


class ReplicaPlugins(Hosting):
    """Adds, converts and removes a replica's plugins. `guests` are the enabled ones."""

    def __init__(
        self,
        installed: Mapping[str, Installed],
        migrations: Migrations,
        journal_bytes: int,
        has_disk: bool,
        replica: Replica,
    ) -> None:
        self._journal_bytes = journal_bytes
        self._has_disk = has_disk
        self.guests: dict[str, HostedMachine] = {}
        self.logged_code: dict[str, bytes] = {}
        """The fingerprint in each plugin's last `Checksums`. Replicated."""
        self.names = list(installed)
        self.installed = installed
        self._migrations = migrations
        self._replica = replica
        self._resyncs: dict[str, tuple[int, int, Base]] = {}
        """By plugin, the index of a base that is arriving, and its pieces so far."""

    def is_running(self, plugin: str) -> bool:
        return plugin in self.guests and self.guests[plugin].state is RUNNING

    def machine(self, plugin: str) -> Any:
        """The plugin's own machine, if it runs and has state in this group."""
        instance = self.guests[plugin].instance if plugin in self.guests else None
        return instance.machine if instance else None

    def faults(self) -> list[PluginError]:
        return [guest.fault for guest in self.guests.values() if guest.fault]

    def missing(self) -> list[str]:
        """The enabled plugins that are not installed."""
        return [name for name in self.guests if name not in self.installed]

    def is_own(self, plugin: str) -> bool:
        """Whether the installed code computed the last checksums."""
        code = self.installed.get(plugin)
        return code is not None and self.logged_code.get(plugin) == code.fingerprint

    def is_edited(self, plugin: str) -> bool:
        is_checked = plugin in self.installed and bool(self.installed[plugin].fingerprint)
        return is_checked and plugin in self.logged_code and not self.is_own(plugin)

    def set_versions(self, versions: Versions) -> None:
        replica = self._replica
        old = dict(replica.versions)
        new = dict(versions)
        if old and cluster_version(replica.versions) < rules.REMOVABLE_PLUGINS:
            replica.needs_snapshot |= self.has_unskippable_past()
        before = removals(replica.versions)
        removed = removals(versions)
        self.names = sorted(filter(is_removable, {**self.installed, **old, **new, **removed}))
        guests = {}
        for name in self.names:
            guest = self.guests.get(name)
            if guest and (name not in new or removed.get(name, 0) > before.get(name, 0)):
                replica.discard(name, guest)
                self.logged_code.pop(name, None)
                self._resyncs.pop(name, None)
                guest = None
            if name in new:
                guests[name] = self._at_version(name, guest, versions)
            # Without this rule, a command in a group without the plugin's state takes no number.
            is_counted = replica.moment.supports(rules.PLUGIN_JOURNALS)
            if name in guests and (is_counted or not guests[name].is_stateless()):
                replica.machines[name] = guests[name]
        self.guests = guests

    def _at_version(
        self, name: str, guest: HostedMachine | None, versions: Versions
    ) -> HostedMachine:
        replica = self._replica
        version = dict(versions)[name]
        if guest is not None:
            code = guest.code
        else:  # Today's package may not fit the entries before a removal.
            code = (
                None if self._migrations.will_remove(name, versions) else self.installed.get(name)
            )
        if code is not None:
            self._migrations.require(((name, version),))
        if guest is None:
            empty = BaseInfo(replica.applied, version)
            data = PluginData(name, empty, self._journal_bytes, self._has_disk)
            return HostedMachine(name, code, replica, data)
        if version > dict(replica.versions)[name]:
            guest.convert(version)
            # A later fix of `convert` must not run here again.
            replica.needs_snapshot |= code is not None and bool(code.fingerprint)
        return guest

    def apply(self, command: Command) -> list[Result]:
        if command.plugin == CHECKSUMS:
            logged = checksums_of(command)
            guest = self.guests.get(logged.plugin)
            if guest:
                self.logged_code[logged.plugin] = logged.fingerprint
                guest.compare(logged)
        elif command.plugin == RESYNC:
            self._on_resync(msgspec.msgpack.decode(command.operations[0], type=Resync))  # type: ignore[call-overload]
        elif command.plugin in self.names and command.plugin not in self.guests:
            return [not_enabled(command.plugin)] * len(command.operations)
        else:
            return super().apply(command)
        return []

    def _on_resync(self, resync: Resync) -> None:
        guest = self.guests.get(resync.plugin)
        arrived = self._resyncs.pop(resync.plugin, None)
        if arrived is None or not resync.first:
            arrived = resync.index, 0, Base(BaseInfo())
        index, count, base = arrived
        if guest and guest.instance is None and (index, count) == (resync.index, resync.first):
            for piece in resync.pieces:
                base.add_piece(piece)
            if resync.is_last:
                guest.resync(base)
            else:
                self._resyncs[resync.plugin] = index, count + len(resync.pieces), base

    def set_commands(self, commands: Sequence[Command]) -> None:
        for guest in self.guests.values():
            guest.data.set_commands(commands)

    def end_entry(self, entry: Entry, is_own: bool) -> None:
        self.set_commands(())
        if self._replica.moment.supports(rules.CHECKSUMS):
            # A new leader may have other code, and a configuration may have converted the state.
            is_boundary = entry.term != self._replica.term or entry.kind == CONFIGURATION
            for guest in self.guests.values():
                guest.end_entry(is_boundary, is_own)

    def require_guests(self) -> None:
        replica = self._replica
        needed = [name for name, one in self.guests.items() if not one.code and one.has_skipped]
        if needed and not replica.moment.supports(rules.REMOVABLE_PLUGINS):
            raise UnsupportedVersion(
                f"entry {replica.applied} of group {replica.group} was written at cluster"
                f" version {replica.moment.cluster_version}, and needs {', '.join(needed)}:"
                " install that plugin for now"
            )

    def has_unskippable_past(self) -> bool:
        """Whether the log begins with sessions that depend on plugins, which a node may lack."""
        initial = self._migrations.initial
        now = self._replica.moment.cluster_version
        had_plugins = any(is_removable(name) for name, _ in initial)
        return had_plugins and cluster_version(initial) < rules.REMOVABLE_PLUGINS <= now

    def can_snapshot(self) -> bool:
        return all(guest.can_snapshot() for guest in self.guests.values())

    def prepare_snapshot(self) -> bool:
        prepared = [guest.prepare_snapshot() for guest in self.guests.values()]
        return all(prepared)

    def restore(self, section: str, chunk: bytes) -> bool:
        guest = self.guests.get(section.removeprefix(JOURNAL))
        if guest is None:
            return False
        if section.startswith(JOURNAL):
            guest.restore_piece(chunk)
        else:
            guest.restore(chunk)
        return True

    def restored(self, header: Header) -> None:
        self.logged_code = dict(header.fingerprints)
        for guest in self.guests.values():
            guest.restore_position(header)
        if not self._replica.moment.supports(rules.REMOVABLE_PLUGINS):
            self.load()  # The next entry may depend on it.

    def load(self) -> None:
        for guest in self.guests.values():
            guest.load()

    def hash_parts(self, digests: dict[str, bytes]) -> Iterable[bytes]:
        return chain(*[guest.hash_parts(digests) for guest in self.guests.values()])

    def on_odd(self, part: str, index: int) -> None:
        plugin, what, *_ = part.split()
        guest = self.guests.get(plugin)
        if guest:
            guest.stop("a comparison", Diverged(f"most replicas have other {what}"), index)


def plugins_of(replica: Replica) -> ReplicaPlugins:
    assert isinstance(replica.hosting, ReplicaPlugins)
    return replica.hosting
