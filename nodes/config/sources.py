"""Looks a setting up in its flag, then its `COTERIE_*` variable, then the TOML file."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import TypeVar

from ...bus import parsing, toml_text
from ...bus.input_files import read_text
from .parsers import InvalidSecret

T = TypeVar("T")

PATHS = ("data", "keys", "http_tls_cert", "http_tls_key")
"""In a file, these settings are relative to the file."""

LISTS = ("peers", "join", "http_hosts", "store", "initial_store")

VALUE_CHARS_MAX, LIST_CHARS_MAX = 4_096, 32_768
"""The longest path, and more than 64 peers with the longest host names."""

QUOTED_CHARS_MAX = 300


class ConfigurationError(ValueError):
    """An invalid setting. `setting` is the flag, variable or key; the command line exits 64."""

    def __init__(self, setting: str, value: str | None, text: str) -> None:
        given = "" if value is None else f" {_shorten(value)!r}:"
        super().__init__(f"{setting}:{given} {text}")
        self.setting = setting
        self.value = value


class Sources:
    """Reads settings, and names the source of each in errors."""

    def __init__(
        self, environ: Mapping[str, str], config: str | None, known: Collection[str]
    ) -> None:
        self._environ = environ
        self._values: dict[str, str] = {}
        self.used: dict[str, tuple[str, str]] = {}
        """The text and the source of each setting read so far."""
        self.file = self.read("config", config, _config_path, "")
        self.used.clear()
        if self.file is not None:
            try:
                self._values = _load(self.file, known)
            except ValueError as error:
                raise ConfigurationError(str(self.file), None, str(error)) from None

    def _source(self, setting: str, flag: str | None) -> tuple[str, str | None]:
        source, value = self._look_up(setting, flag)
        try:
            _check_length(setting, value or "")
        except ValueError as error:
            raise ConfigurationError(source, None, str(error)) from None
        return source, value

    def _look_up(self, setting: str, flag: str | None) -> tuple[str, str | None]:
        variable = f"COTERIE_{setting.upper()}"
        if flag is None and self._environ.get(variable, "").strip():
            return variable, self._environ[variable]
        if flag is None and self._values.get(setting):
            return f"{self.file}: {setting}", self._values[setting]
        return f"--{setting.replace('_', '-')}", flag

    def given(self, setting: str, flag: str | None) -> str | None:
        return self._source(setting, flag)[1]

    def read(self, setting: str, flag: str | None, parse: Callable[[str], T], default: str) -> T:
        source, value = self._source(setting, flag)
        self.used[setting] = (default, "default") if value is None else (value, source)
        try:
            return parse(default if value is None else value)
        except InvalidSecret as error:
            raise ConfigurationError(source, None, str(error)) from None
        except ValueError as error:
            raise ConfigurationError(source, value, str(error)) from None

    def data_dir(self, flag: str | None, node: str) -> Path:
        base = self.file.absolute().parent if self.file else Path()
        return self.read("data", flag, parsing.path, str(base / "coterie-data" / node))

    def join_target(self, join: str | None, peers: str | None) -> tuple[str, ...]:
        """The cluster to join, if any. Of `join` and `peers`, the higher source decides."""
        for joins, lists in (
            (join, peers),
            (self._environ.get("COTERIE_JOIN"), self._environ.get("COTERIE_PEERS")),
            (self._values.get("join"), self._values.get("peers")),
        ):
            if joins and lists:
                raise self.wrong("join", join, "cannot be combined with --peers")
            if joins or lists:
                return self.read("join", join, parsing.endpoints, "") if joins else ()
        return ()

    def wrong(self, setting: str, flag: str | None, text: str) -> ConfigurationError:
        return ConfigurationError(*self._source(setting, flag), text)


def _config_path(text: str) -> Path | None:
    if not text:
        return None
    path = parsing.path(text)
    return path / "coterie.toml" if path.is_dir() else path


def _load(path: Path, known: Collection[str]) -> dict[str, str]:
    """The file's settings, each as the text that its flag would take."""
    table = toml_text.parse(read_text(path), known)
    if not table:
        raise ValueError('has no settings; write lines such as name = "node1"')
    values: dict[str, str] = {}
    for key, value in table.items():
        setting = toml_text.normalize_key(key)
        if setting not in known:
            close = toml_text.closest_key(setting, known)
            hint = f"did you mean {close!r}?" if close else "see 'coterie node --help'"
            if isinstance(value, dict):
                hint = "settings go at the top level, not in a [table]"
            raise ValueError(f"unknown key {_shorten(key)!r}; {hint}")
        if setting in values:
            raise ValueError(f"{setting} is set twice")
        try:
            values[setting] = _as_flag(setting, value)
            _check_length(setting, values[setting])
            if setting in PATHS and values[setting]:
                values[setting] = str(parsing.path(values[setting], path.absolute().parent))
        except ValueError as error:
            raise ValueError(f"{setting}: {error}") from None
    return values


def _as_flag(setting: str, value: object) -> str:
    if setting in PATHS and (not isinstance(value, str) or re.search(r"[\0-\x1f]", value)):
        raise ValueError("is not a path; write it in quotes, with forward slashes")
    if isinstance(value, dict) and setting == "peers":
        value = [f"{name}={_as_flag('', address)}" for name, address in value.items()]
    if isinstance(value, list) and setting in (*LISTS, "election_timeout"):
        return ("," if setting in LISTS else "-").join(_as_flag("", item) for item in value)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    raise ValueError("must be a string or a number")


def _check_length(setting: str, value: str) -> None:
    most = LIST_CHARS_MAX if setting in LISTS else VALUE_CHARS_MAX
    if len(value) > most:
        raise ValueError(f"is longer than {most} characters")


def _shorten(text: str) -> str:
    return text if len(text) <= QUOTED_CHARS_MAX else f"{text[:QUOTED_CHARS_MAX]}…"
