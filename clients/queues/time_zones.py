"""Loads time zones from the newest data on this machine: the package tzdata, or the system's files.

`ZoneInfo(name)` would prefer the system's files, however old, and would never notice an update.
"""

from __future__ import annotations

import re
import time
import zoneinfo
from contextlib import suppress
from functools import lru_cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from zoneinfo import ZoneInfo

REREAD_S = 60
"""How long the files are taken to be unchanged."""

_NAME = re.compile(r"[\w+-]{1,64}(/[\w+-]{1,64}){0,3}", re.ASCII)
_VERSION = re.compile(rb"# version (\d{4}[a-z]+)")


def version() -> str:
    """Return the version of the newest data, such as "2026a"."""
    return _sources(_period())[0][0]


def zone(name: str) -> ZoneInfo:
    """Return a zone from the newest data that has it. Raises ValueError."""
    if (found := _load(name, _period())) is None:
        raise ValueError(
            f"{name!r:.100} is no time zone; use a name such as 'Europe/Berlin' or 'UTC'"
        )
    return found


def proper_name(typed: str) -> str | None:
    """Return the name of the zone that was typed in any letter case, or None if there is none."""
    name = typed.strip()
    if name == "localtime":  # Each machine has its own.
        return None
    names = (files("tzdata") / "zones").read_text(encoding="ascii").split()
    name = next((one for one in names if one.lower() == name.lower()), name)
    return name if _load(name, _period()) else None


def _period() -> int:
    return int(time.monotonic()) // REREAD_S


@lru_cache(maxsize=1)
def _sources(period: int) -> list[tuple[str, Traversable]]:
    """Each folder of zones with its version, the newest first. One without a version is oldest."""
    folders = [files("tzdata.zoneinfo"), *map(Path, zoneinfo.TZPATH)]
    found = [(_version_of(folder), folder) for folder in folders]
    return sorted(found, key=lambda source: source[0], reverse=True)


def _version_of(folder: Traversable) -> str:
    with suppress(OSError), (folder / "tzdata.zi").open("rb") as file:
        if found := _VERSION.match(file.readline(100)):
            return found[1].decode()
    return ""


@lru_cache(maxsize=1_024)
def _load(name: str, period: int) -> ZoneInfo | None:
    for _, folder in _sources(period) if _NAME.fullmatch(name) else ():
        with suppress(OSError, ValueError), folder.joinpath(name).open("rb") as file:
            return ZoneInfo.from_file(file, name)
    return None
