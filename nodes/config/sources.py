"""Declares a setting, and reads it from its flag, else its variable, else the TOML file."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator, Mapping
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

_PREFIX = "COTERIE_"
_MISSPELT_RATIO = 0.85
"""Higher than for a file's keys, because other programs' variables may have the same prefix."""
_GUESSED_PARTS = re.compile(r"^node_|_(file|path|dir|url)$")
"""What other servers' variables have, as in COTERIE_HTTP_TOKEN_FILE."""

_PORT_OF_SERVICE = re.compile(r"(tcp|udp|sctp)://\S+:\d+")
_NAME_OF_LINK = re.compile(r"/[^/]+/coterie", re.IGNORECASE)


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
    secret: bool = False

    @property
    def flag(self) -> str:
        return f"--{self.key.replace('_', '-')}"


class NamedDirectory(NamedTuple):
    """`is_required`: the operator has chosen its place, so it counts even while it is empty."""

    source: str
    path: Path
    is_required: bool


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
    declared = Setting(parse, default, help.format(default=default), key, form, secret)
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
        self._settings = {**settings, "config": Setting(_config_path, "", "", "config", "path")}
        if unknown := flags.keys() - self._settings.keys():
            raise TypeError(f"there is no setting {min(unknown)!r}")
        self.flags = dict(flags)
        self._environ = {
            name: value for name, value in environ.items() if not _is_set_by_platform(name, value)
        }
        _check_spelling(self._environ, self._settings, self.flags)
        self._values: dict[str, str] = {}
        self._absolute: set[str] = set()
        self.used: dict[str, tuple[str, str]] = {}
        """The text and the source of each setting read so far."""
        self.file: Path | None = self.read("config")
        if self.file is not None:
            try:
                forms = {key: each.form for key, each in settings.items() if each.help}
                self._values, self._absolute = _load(self.file, forms)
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
        if declared.form != "path" and parsing.has_placeholder(value or ""):
            raise ConfigurationError(source, None if declared.secret else text, parsing.PLACEHOLDER)
        try:
            return declared.parse(text, **context)
        except InvalidSecret as error:
            raise ConfigurationError(source, None, str(error)) from None
        except ValueError as error:
            raise ConfigurationError(source, value, str(error)) from None

    def data_dir(self, node: str) -> Path:
        return Path(self.read("data", str(self._default_data_dir(node))))

    def other_data_dirs(self, node: str) -> Iterator[NamedDirectory]:
        """The data directories that the variable and the file select, overridden or not."""
        if text := self._environ.get("COTERIE_DATA", "").strip():
            with contextlib.suppress(ValueError):  # Then it names no directory.
                yield NamedDirectory("COTERIE_DATA", parsing.path(text), is_required=False)
        if self.file is not None:
            directory = Path(self._values.get("data") or self._default_data_dir(node))
            # `coterie init` writes a relative path, which suits only a start in its folder.
            yield NamedDirectory(f"{self.file}: data", directory, "data" in self._absolute)

    def _default_data_dir(self, node: str) -> Path:
        base = self.file.absolute().parent if self.file else Path()
        return base / "coterie-data" / node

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
    """Whether Kubernetes or Docker describes another container with it, such as a Service that is
    called coterie-http. No valid value has these forms."""
    if variable == "COTERIE_NAME":
        return bool(_NAME_OF_LINK.fullmatch(value))
    return variable.endswith("_PORT") and bool(_PORT_OF_SERVICE.fullmatch(value))


def _check_spelling(
    environ: Mapping[str, str], known: Mapping[str, Setting], flags: Mapping[str, str | None]
) -> None:
    """Reject a variable that is nearly a setting's, because the setting would keep its default."""
    for variable, value in environ.items():
        if not variable.upper().startswith(_PREFIX) or not value.strip():
            continue
        key = toml_text.normalize_key(variable[len(_PREFIX) :])
        key = key if key in known else _GUESSED_PARTS.sub("", key)
        close = toml_text.closest_key(key, known, _MISSPELT_RATIO)
        if close is None or flags.get(close) is not None:
            continue
        if (meant := _PREFIX + close.upper()) not in environ:
            raise ConfigurationError(variable, None, f"is not a setting; did you mean {meant}?")


def _config_path(text: str) -> Path | None:
    if not text:
        return None
    path = parsing.path(text)
    return path / "coterie.toml" if path.is_dir() else path


def _load(path: Path, known: Mapping[str, Form]) -> tuple[dict[str, str], set[str]]:
    """The file's settings, each as the text that its flag would take, and the keys of those that
    are written as absolute paths."""
    table = toml_text.parse(read_text(path), known)
    if not table:
        raise ValueError('has no settings; write lines such as name = "node1"')
    values: dict[str, str] = {}
    absolute: set[str] = set()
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
                if values[key].startswith(("/", "~", "$")):
                    absolute.add(key)
                values[key] = str(parsing.path(values[key], path.absolute().parent))
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None
    return values, absolute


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
