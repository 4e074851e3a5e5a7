"""Writes a plugin's part of a replica's snapshot, and reads it back as a journal's base.

A snapshot has the plugin's own chunks. If those fail or cannot be trusted, the journal follows and
takes their place.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ..replica.commands import Window
from ..replica.idempotency import KeyedResults
from ..replica.snapshot import Header, Section
from .faults import PluginError
from .journal import STATE, Base, BaseInfo, Journal
from .saving import keys_and_responses

JOURNAL = "/journal/"
"""Before a plugin's name, the section of a snapshot that has its journal."""


def of_journal(name: str, journal: Journal, last_number: int, own: list[bytes]) -> list[Section]:
    """Capture the sections of a plugin that cannot be saved. `own` are chunks to store with it."""
    if journal.base.is_plain and not journal.input_bytes():
        return [(name, journal.base.of_kind(STATE))]
    return [(name, own), (JOURNAL + name, journal.pieces(last_number))]


def with_fallback(name: str, chunks: Iterator[bytes], pieces: Iterator[bytes]) -> list[Section]:
    """Return sections with a plugin's chunks, and with its journal's pieces if those raise."""
    failures = []

    def own() -> Iterator[bytes]:
        try:
            yield from chunks
        except PluginError as error:
            failures.append(error)

    def fallback() -> Iterator[bytes]:
        if failures:
            yield from pieces

    return [(name, own()), (JOURNAL + name, fallback())]


class StoredBase:
    """Collects one plugin's sections from a snapshot. `chunks` are the plugin's own."""

    def __init__(self, name: str) -> None:
        self.chunks: list[bytes] = []
        self._name = name
        self._base = Base(BaseInfo())

    def add_chunk(self, chunk: bytes) -> None:
        self.chunks.append(chunk)

    def add_piece(self, piece: bytes) -> None:
        self._base.add_piece(piece)

    def base(
        self, header: Header, version: int, keyed: KeyedResults, windows: Mapping[int, Window]
    ) -> Base:
        """Return the base once the snapshot is complete. The arguments are the snapshot's."""
        base = self._base
        self._base = Base(BaseInfo())
        if base.is_plain:
            logged_code = dict(header.fingerprints).get(self._name, b"")
            base.info = BaseInfo(header.index, version, logged_code, True, header.number)
            for chunk in self.chunks:
                base.add(STATE, chunk)
            self.chunks = []
            for kind, data in keys_and_responses(self._name, keyed, windows):
                base.add(kind, data)
        return base
