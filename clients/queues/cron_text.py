"""Reads a cron text as people write it for crontab, Kubernetes, Sidekiq or Quartz.

The result is a clean expression of five or six fields, which `calendar.py` can match. A text that
is clean already stays as it is.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from ...protocols.queue.bounds import NAME_MAX
from .calendar import FIELDS, next_match
from .time_zones import proper_name

MACROS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}

DAYS = ("SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY")
MONTHS = (
    "JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST", "SEPTEMBER",
    "OCTOBER", "NOVEMBER", "DECEMBER",
)  # fmt: skip

USUAL_FORM = "give the minute, hour, day, month and weekday, as in '30 2 * * *'"

_ZONE_SETTING = re.compile(r"(?:CRON_)?TZ=(.*)")
_FULL_NAME = re.compile("|".join((*DAYS, *MONTHS)), re.IGNORECASE)
_SHORT_NAMES = "|".join(name[:3] for name in (*DAYS, *MONTHS))
_FIELD = re.compile(rf"(?:[0-9*?,/#LW-]|{_SHORT_NAMES})+", re.IGNORECASE)
_RANGE = re.compile(r"(\w+)-(\w+)(/\w+)?")


class _Field(NamedTuple):
    name: str
    first: int
    last: int
    names: tuple[str, ...] = ()

    def number(self, text: str) -> int | None:
        short = [name[:3] for name in self.names]
        if text.upper() in short:
            return self.first + short.index(text.upper())
        return int(text) if text.isdecimal() else None


_DAY, _WEEKDAY = _Field("day", 1, 31), _Field("weekday", 0, 6, DAYS)
_FIELDS = (
    _Field("second", 0, 59), _Field("minute", 0, 59), _Field("hour", 0, 23), _DAY,
    _Field("month", 1, 12, MONTHS), _WEEKDAY,
)  # fmt: skip


def read(text: str, timezone: str | None, default_zone: str = "UTC") -> tuple[str, str]:
    """Return the clean expression and the name of its zone, which the text may give too.

    Raises ValueError, which quotes the text as it was typed.
    """
    given = None if timezone is None else _zone_named(timezone)
    try:
        words, named = _without_zone(text.split())
        if given and named and given != named:
            raise ValueError(f"it names the time zone {named}, but the timezone is {given}")
        cron = " ".join(_clean_fields(_fields_of(words)))
        if len(cron) > NAME_MAX:
            raise ValueError(f"it has {len(cron)} characters, and the limit is {NAME_MAX}")
        _check_match(cron)
    except ValueError as error:
        raise ValueError(f"{text!r:.300} is no cron expression: {error}") from None
    return cron, given or named or _zone_named(default_zone)


def _zone_named(typed: str) -> str:
    if (name := proper_name(typed)) is None:
        raise ValueError(
            f"{typed!r:.100} is no time zone; use a name such as 'Europe/Berlin' or 'UTC'"
        )
    return name


def _without_zone(words: list[str]) -> tuple[list[str], str | None]:
    """Kubernetes names the zone in front, and Sidekiq at the end."""
    if words and (setting := _ZONE_SETTING.fullmatch(words[0])):
        return words[1:], _zone_named(setting[1])
    if len(words) > 1 and (name := proper_name(words[-1])):
        return words[:-1], name
    return words, None


def _fields_of(words: list[str]) -> list[str]:
    """Return the five or six fields."""
    if words and words[0].startswith("@"):
        if (macro := MACROS.get(words[0].lower())) is None:
            raise ValueError(f"the macros are {', '.join(MACROS)}; for an interval, use `every`")
        words = [*macro.split(), *words[1:]]
    fields = [_FULL_NAME.sub(lambda name: name[0][:3], word) for word in words]
    for word, field in zip(words[FIELDS:], fields[FIELDS:], strict=True):
        if not _FIELD.fullmatch(field):
            raise ValueError(
                f"{word!r:.100} is neither a field nor a time zone; leave a command out, because a "
                "schedule puts a message"
            )
    if len(fields) == len(_FIELDS) + 1 and fields[-1] == "*":  # Quartz's year
        fields.pop()
    if not FIELDS <= len(fields) <= len(_FIELDS):
        raise ValueError(f"it has {len(fields)} fields; {USUAL_FORM}")
    return fields


def _clean_fields(texts: list[str]) -> list[str]:
    fields = dict(zip(_FIELDS[-len(texts) :], texts, strict=True))
    if fields[_DAY] == "?" and re.search(r"(?<![#/0-9])[0-9]", fields[_WEEKDAY]):
        raise ValueError(
            "beside a '?', Quartz counts Sunday as 1 and others count it as 0; name the weekday, "
            "as in 'MON'"
        )
    for field in (_DAY, _WEEKDAY):
        if fields[field] == "?":
            fields[field] = "*"
    return [
        ",".join(_clean_term(field, term) for term in text.split(","))
        for field, text in fields.items()
    ]


def _clean_term(field: _Field, term: str) -> str:
    step = term.partition("/")[2]
    if step.isdecimal() and int(step) > field.last - field.first + 1:
        raise ValueError(
            f"the step {int(step)} exceeds the {field.name}'s range; for an interval, use `every`"
        )
    if (found := _RANGE.fullmatch(term)) is None:
        return term
    start, end = field.number(found[1]), field.number(found[2])
    if start is None or end is None or not end < start <= field.last:
        return term
    if field is _WEEKDAY and end == 0:
        return f"{found[1]}-7{found[3] or ''}"
    if step:
        raise ValueError(f"the range {term!r} wraps around and has a step; list its values")
    return f"{start}-{field.last},{field.first}-{end}"


def _check_match(cron: str) -> None:
    try:
        next_match(cron, "UTC", 0)
    except ValueError as error:
        raise ValueError(f"{error}; {USUAL_FORM}") from None
