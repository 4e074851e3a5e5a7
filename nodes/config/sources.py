"""Declares a setting, and reads it from its flag, else its variable, else the TOML file."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import field, fields
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeVar, cast

from ...clients.config import parsing, toml_text
from ...clients.config.input_files import read_text
from .parsers import InvalidSecret

T = TypeVar("T")

Form = Literal["text", "switch", "path", "list", "range"]
"""A switch is a flag without a value. In a file, a path is relative to the file, and a list or a
range may be an array."""

DERIVED = None
"""In place of a default that depends on other settings."""

VALUE_CHARS_MAX, LIST_CHARS_MAX = 4_096, 32_768
"""The longest path, and more than 64 peers with the longest host names."""

QUOTED_CHARS_MAX = 300

_SET_BY_PLATFORMS = {
    # For a Kubernetes Service or a Docker link that is called coterie-http.
    "COTERIE_HTTP_PORT": re.compile(r"(tcp|udp|sctp)://\S+:\d+"),
    # For a Docker link that is called coterie: the container's name, and the link's.
    "COTERIE_NAME": re.compile(r"/[^/]+/coterie", re.IGNORECASE),
}
"""Variables that describe another container if they have this form. No valid value has it."""


class ConfigurationError(ValueError):
    """An invalid setting. `setting` is the flag, variable or key; the command line exits 64."""

    def __init__(self, setting: str, value: str | None, text: str) -> None:
        given = "" if value is None else f" {_shorten(value)!r}:"
        super().__init__(f"{setting}:{given} {text}")
        self.setting = setting
        self.value = value


class Setting(NamedTuple):
    """`default` is text, as for the flag. A setting without `help` is internal: it is not listed,
    and a file cannot set it."""

    parse: Callable[..., Any]
    default: str | None
    help: str
    key: str
    form: Form

    @property
    def flag(self) -> str:
        return f"--{self.key.replace('_', '-')}"


def setting(
    parse: Callable[..., T],
    default: str | None,
    help: str = "",
    *,
    key: str = "",
    form: Form = "text",
    secret: bool = False,
) -> T:
    """Declare a dataclass field as a setting. `key` is needed if it is not the field's name."""
    declared = Setting(parse, default, help.format(default=default), key, form)
    return cast(T, field(metadata={"setting": declared}, repr=not secret))


def settings_of(kind: type[Any]) -> dict[str, Setting]:
    """The settings of a dataclass, by the names of their fields."""
    found: dict[str, Setting] = {
        each.name: each.metadata["setting"] for each in fields(kind) if each.metadata
    }
    return {name: each._replace(key=each.key or name) for name, each in found.items()}


class Sources:
    """Reads settings, and names the source of each in errors. A flag that is None was not given."""

    def __init__(
        self,
        settings: Mapping[str, Setting],
        environ: Mapping[str, str],
        flags: Mapping[str, str | None],
    ) -> None:
        self._settings = {**settings, "config": Setting(_config_path, "", "", "config", "text")}
        if unknown := flags.keys() - self._settings.keys():
            raise TypeError(f"there is no setting {min(unknown)!r}")
        self.flags = dict(flags)
        self._environ = {
            name: value for name, value in environ.items() if not _is_set_by_platform(name, value)
        }
        self._values: dict[str, str] = {}
        self.used: dict[str, tuple[str, str]] = {}
        """The text and the source of each setting read so far."""
        self.file: Path | None = self.read("config")
        if self.file is not None:
            try:
                self._values = _load(self.file, {k: s.form for k, s in settings.items() if s.help})
            except ValueError as error:
                raise ConfigurationError(str(self.file), None, str(error)) from None
        self.join = self._join_target()

    def _source(self, key: str) -> tuple[str, str | None]:
        variable, value = f"COTERIE_{key.upper()}", self.flags.get(key)
        source = self._settings[key].flag
        if value is None and self._environ.get(variable, "").strip():
            source, value = variable, self._environ[variable]
        # An empty value selects the default, but a node must not take another's name that way.
        elif value is None and key in self._values and (self._values[key] or key == "name"):
            source, value = f"{self.file}: {key}", self._values[key]
        try:
            _check_length(self._settings[key].form, value or "")
        except ValueError as error:
            raise ConfigurationError(source, None, str(error)) from None
        return source, value

    def given(self, key: str) -> str | None:
        return self._source(key)[1]

    def read(self, key: str, derived_default: str = "", **context: object) -> Any:
        """The value of a setting. `context` is passed to its parser."""
        declared, (source, value) = self._settings[key], self._source(key)
        text = (declared.default or derived_default) if value is None else value
        if declared.help:
            self.used[key] = text, "default" if value is None else source
        try:
            return declared.parse(text, **context)
        except InvalidSecret as error:
            raise ConfigurationError(source, None, str(error)) from None
        except ValueError as error:
            raise ConfigurationError(source, value, str(error)) from None

    def data_dir(self, node: str) -> Path:
        base = self.file.absolute().parent if self.file else Path()
        return Path(self.read("data", str(base / "coterie-data" / node)))

    def _join_target(self) -> tuple[str, ...]:
        """The cluster to join, if any. Of `join` and `peers`, the higher source decides."""
        for joins, lists in (
            (self.flags.get("join"), self.flags.get("peers")),
            (self._environ.get("COTERIE_JOIN"), self._environ.get("COTERIE_PEERS")),
            (self._values.get("join"), self._values.get("peers")),
        ):
            if joins and lists:
                raise self.wrong("join", "cannot be combined with --peers")
            if joins or lists:
                return self.read("join") if joins else ()
        return ()

    def wrong(self, key: str, text: str) -> ConfigurationError:
        return ConfigurationError(*self._source(key), text)


def _is_set_by_platform(variable: str, value: str) -> bool:
    return variable in _SET_BY_PLATFORMS and bool(_SET_BY_PLATFORMS[variable].fullmatch(value))


def _config_path(text: str) -> Path | None:
    if not text:
        return None
    path = parsing.path(text)
    return path / "coterie.toml" if path.is_dir() else path


def _load(path: Path, known: Mapping[str, Form]) -> dict[str, str]:
    """The file's settings, each as the text that its flag would take."""
    table = toml_text.parse(read_text(path), known)
    if not table:
        raise ValueError('has no settings; write lines such as name = "node1"')
    values: dict[str, str] = {}
    for written, value in table.items():
        key = toml_text.normalize_key(written)
        if key not in known:
            close = toml_text.closest_key(key, known)
            notification = f"did you mean {close!r}?" if close else "see 'coterie node --help'"
            if isinstance(value, dict):
                notification = "settings go at the top level, not in a [table]"
            raise ValueError(f"unknown key {_shorten(written)!r}; {notification}")
        if key in values:
            raise ValueError(f"{key} is set twice")
        try:
            if isinstance(value, dict) and key == "peers":
                value = [f"{name}={_as_flag(address)}" for name, address in value.items()]
            values[key] = _as_flag(value, known[key])
            _check_length(known[key], values[key])
            if known[key] == "path" and values[key]:
                values[key] = str(parsing.path(values[key], path.absolute().parent))
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None
    return values


def _as_flag(value: object, form: Form = "text") -> str:
    if form == "path" and (not isinstance(value, str) or re.search(r"[\0-\x1f]", value)):
        raise ValueError("is not a path; write it in quotes, with forward slashes")
    if isinstance(value, list) and form in ("list", "range"):
        return ("," if form == "list" else "-").join(map(_as_flag, value))
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    raise ValueError("must be a string or a number")


def _check_length(form: Form, value: str) -> None:
    most = LIST_CHARS_MAX if form == "list" else VALUE_CHARS_MAX
    if len(value) > most:
        raise ValueError(f"is longer than {most} characters")


def _shorten(text: str) -> str:
    return text if len(text) <= QUOTED_CHARS_MAX else f"{text[:QUOTED_CHARS_MAX]}…"
