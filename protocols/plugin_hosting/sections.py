"""Writes a plugin's part of a replica's snapshot, and reads it back as a journal's base.

A snapshot has the plugin's own chunks. If those fail or cannot be trusted, the journal follows and
takes their place.
"""

from __future__ import annotations

from collections.abc import Iterator

from .. import features
from ..replica.replica import Replica
from ..replica.snapshot import Header, Section
from .faults import PluginError
from .journal import STATE, Base, BaseInfo, Journal
from .saving import Saver, info_of, keys_and_responses

JOURNAL = "/journal/"
"""Before a plugin's name, the section of a snapshot that has its journal."""


class Sections:
    """The sections of one plugin in the snapshots of one replica."""

    def __init__(self, name: str, replica: Replica) -> None:
        self._name = name
        self._replica = replica
        self._received: list[bytes] = []
        """The plugin's chunks in a snapshot, which a follower must store unchanged."""
        self._received_journal = Base(BaseInfo())
        self._is_plain = True
        """Whether the replica has the idempotency keys and stored responses of the base."""

    def on_entry(self) -> None:
        self._received = []

    def on_saved(self) -> None:
        self._is_plain = True

    def on_resynced(self) -> None:
        self._is_plain = False

    def capture(self, journal: Journal, saver: Saver | None, to_compare: bool) -> list[Section]:
        """Capture the sections now. `saver` is None unless the plugin can be saved."""
        name = self._name
        has_journals = self._replica.moment.supports(features.PLUGIN_JOURNALS)
        if to_compare and has_journals:
            return []
        pieces = journal.pieces()
        if saver is None:
            if self._is_plain and not journal.input_bytes():
                return [(name, journal.base.of_kind(STATE))]
            return [(name, self._received), (JOURNAL + name, pieces)]
        chunks = saver.chunks() if to_compare else saver.capture()[1]
        failures = []

        def own() -> Iterator[bytes]:
            try:
                yield from chunks
            except PluginError as error:
                failures.append(error)

        def fallback() -> Iterator[bytes]:
            if failures:
                yield from pieces

        return [(name, own() if has_journals else chunks), (JOURNAL + name, fallback())]

    def add_chunk(self, chunk: bytes) -> None:
        self._received.append(chunk)

    def add_piece(self, piece: bytes) -> None:
        self._received_journal.add_piece(piece)
        self._is_plain = False

    def take_base(self, header: Header, version: int, has_state: bool) -> Base:
        """Return the base that a complete snapshot has given."""
        base = self._received_journal
        self._received_journal = Base(BaseInfo())
        if self._is_plain:
            logged_code = dict(header.fingerprints).get(self._name, b"")
            base.info = info_of(self._replica, version, logged_code)
            for chunk in self._received:
                base.add(STATE, chunk)
            for kind, data in keys_and_responses(self._replica, self._name, has_state):
                base.add(kind, data)
        return base
