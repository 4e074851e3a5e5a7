"""SQLite, for django-tasks-db. It has no server, so its rows create their own database."""

from __future__ import annotations

import sqlite3

from .base import System


class Sqlite(System):
    durability = "1 file, no replica, fsync before each commit (WAL, synchronous=FULL)"

    async def start(self) -> None:
        self.version = sqlite3.sqlite_version
