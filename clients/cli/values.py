"""Click parameter types for the parsers in `clients/config/parsing.py`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import click

from ..config import parsing


class Seconds(click.types.FloatParamType):
    """A number of seconds, or a duration with a unit."""

    name = "duration"

    def __init__(self, least: float | None = None, most: float | None = None) -> None:
        # As a subclass of FloatRange, one without limits would show an empty range in the help.
        self._range = click.FloatRange(least, most)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._range.convert(parsing.duration(str(value)), param, ctx)
        except ValueError as error:
            self.fail(f"{value!r} {error}", param, ctx)


class Time(click.types.StringParamType):
    """Parses an option's time, in ISO 8601. Without a zone, it is this machine's local time."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return datetime.fromisoformat(parsing.clean(str(value))).astimezone()
        except (ValueError, OverflowError):
            self.fail(f"{value!r} is not a time such as '2030-05-01 09:00'", param, ctx)


class Count(click.IntRange):
    """An integer, whose error spells out a form such as 10k."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if count := parsing.abbreviated(str(value)):
            self.fail(f"{value!r} is not an integer; write {count}", param, ctx)
        return super().convert(value, param, ctx)


class Limit(click.types.StringParamType):
    """What `parse` accepts, or `none` for no limit."""

    name = "limit"

    def __init__(self, parse: Callable[[str], object]) -> None:
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return None if parsing.clean(value).lower() == "none" else self._parse(value)
        except ValueError as error:
            self.fail(f"{value!r} {error}; 'none' removes the limit", param, ctx)


class ShellPath(click.Path):
    def __init__(self, exists: bool = False, file_okay: bool = True) -> None:
        super().__init__(exists=exists, file_okay=file_okay, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(parsing.path(value), param, ctx)
        except ValueError as error:
            self.fail(f"{value!r} {error}", param, ctx)
