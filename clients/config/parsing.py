"""One parser per kind of value, shared by flags, variables, config files and the API.

Letter case, surrounding space and surrounding quotes are ignored. Errors are ValueErrors. Except
for endpoints, their text continues a sentence that begins with the value: "is not a size, …".
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TypeVar
from urllib.parse import unquote

from ...bus.zeromq.resolver import is_ip

Word = TypeVar("Word", bound=str)

YES, NO = ("1", "true", "yes", "y", "on"), ("0", "false", "no", "n", "off")
PLACEHOLDER = "has a placeholder that was not replaced; give the value itself"

_PLACEHOLDER = re.compile(
    r"""
      \$\{[A-Za-z_][^{}]*\} | \$\([A-Za-z_][\w ./-]*\) | \{\{[\w .|"'()-]+\}\} | %\(\w+\)s
    | ^(?: \$(?: [A-Z_][A-Z0-9_]* | [a-z_][a-z0-9_]* | [a-z]*(?:[A-Z][a-z]+)+ ) | %\w+% )$
    | # Random passwords have these characters too, so the rest counts only as a whole part.
      (?<![^\s:/@=,._-]) (?: \$[A-Z_][A-Z0-9_]{2,} | <[A-Za-z][\w -]{2,}> ) (?![^\s:/@,&._-])
    """,
    re.VERBOSE,
)
_RANDOM = re.compile(r"[!#^$|`(){}<>]")
"""Beside a placeholder, these show that it is a chance part of a random password."""
_NUMBER = r"(?:[0-9][0-9_]{0,24}(?:\.[0-9]*)?|\.[0-9]+)"
_UNITS_S = {
    name: seconds
    for names, seconds in (
        ("us \N{GREEK SMALL LETTER MU}s", 1e-6),
        ("ms msec millisecond milliseconds", 1e-3),
        ("s sec secs second seconds", 1.0),
        ("m min mins minute minutes", 60.0),
        ("h hr hrs hour hours", 3_600.0),
        ("d day days", 86_400.0),
    )
    for name in names.split()
}
_LONG_UNITS_S = {
    name: days * 86_400.0
    for names, days in (
        ("w wk wks week weeks", 7),
        ("mo mon month months", 30),
        ("y yr yrs year years", 365),
    )
    for name in names.split()
}
"""Only for errors, which show the same time in days."""
_PART = rf"({_NUMBER})\s*([^\W\d_]+)\s*"
_QUOTES = ('""', "''", "\u201c\u201d", "\u2018\u2019")


def clean(text: str) -> str:
    """Drop the space and quotes that pasting or an environment file leaves around a value."""
    text = text.strip().strip("\ufeff\u200b")
    return text[1:-1].strip() if len(text) > 1 and text[0] + text[-1] in _QUOTES else text


def has_placeholder(text: str) -> bool:
    """Whether a shell or a template should have replaced a part, such as ${TOKEN} or {{ name }}."""
    rest, count = _PLACEHOLDER.subn("", clean(text))
    return count > 0 and _RANDOM.search(rest) is None


def items(text: str) -> list[str]:
    """Split a list at commas, semicolons and white space."""
    return [item for item in re.split(r"""[\s,;"']+""", clean(text)) if item]


def choice(text: str, words: Iterable[Word], error: str) -> Word:
    for word in words:
        if word == clean(text).lower():
            return word
    raise ValueError(error)


def boolean(text: str) -> bool:
    return choice(text, YES + NO, "is neither yes nor no") in YES


def integer(text: str, most: int, error: str) -> int:
    """A whole number from 0 to `most`, with optional separators between thousands."""
    digits = re.sub(r"(?<=\d)(_|[,\s](?=\d{3}\b))", "", clean(text))
    if not re.fullmatch(r"\+?[0-9]{1,20}", digits) or int(digits) > most:
        count = abbreviated(text)
        raise ValueError(f"{error}; write {count}" if 0 < count <= most else error)
    return int(digits)


def abbreviated(text: str) -> int:
    """What a count such as 10k or 1e6 stands for, or 0. Only for errors."""
    match = re.fullmatch(rf"({_NUMBER})\s*(?:([kmg])|e([0-9]))", clean(text).lower())
    if match is None:
        return 0
    exponent = int(match[3] or 3 * " kmg".index(match[2]))
    return round(float(f"{match[1].replace('_', '')}e{exponent}"))


def size(text: str) -> int:
    """Bytes. Ki and KiB are 1024; k and kB are 1000; likewise M, G and T."""
    match = re.fullmatch(rf"({_NUMBER})\s*(?:([kmgt])(i)?)?(?:b|bytes?)?", clean(text).lower())
    if match is None or ("." in match[1] and not match[2]):
        return integer(text, 1 << 63, "is not a number of bytes, as in 1048576, 512MiB or 1.5GB")
    factor: int = (1024 if match[3] else 1000) ** " kmgt".index(match[2] or " ")
    return round(float(match[1].replace("_", "")) * factor)


def duration(text: str, unit: str | None = "s") -> float:
    """Seconds, from forms such as 50ms or 1m30s. A bare number is in `unit`, if there is one."""
    if doubt := minutes_or_months(text):
        raise ValueError(doubt)
    with contextlib.suppress(KeyError, ValueError):
        return _seconds(clean(text).casefold(), unit, _UNITS_S)
    raise ValueError(f"is not a duration, as in 50ms, 1.5s or 2m30s{hint_in_days(text)}")


def _seconds(text: str, unit: str | None, units_s: dict[str, float]) -> float:
    if re.fullmatch(f"(?:{_PART})+", text):
        return round(sum(float(n) * units_s[name] for n, name in re.findall(_PART, text)), 9)
    if unit is None or "nan" in text:
        raise ValueError(text)
    return round(float(text) * units_s[unit], 9)


def hint_in_days(text: str) -> str:
    """The end of an error for a duration in weeks, months or years, and "" for other text."""
    if doubt := minutes_or_months(text):
        return f"; it {doubt}"
    folded = clean(text).casefold()
    with contextlib.suppress(KeyError, ValueError):
        days = _seconds(folded, None, _UNITS_S | _LONG_UNITS_S) / 86_400
        if any(name in _LONG_UNITS_S for _, name in re.findall(_PART, folded)):
            return f"; write {days:g}d"
    return ""


def minutes_or_months(text: str) -> str:
    """The error for a duration such as 3M, or "". 1H30M and 3M30S leave no doubt."""
    if "M" not in text:
        return ""
    match = re.match(rf"({_NUMBER})\s*M(?![A-Za-z]|\s*{_NUMBER}\s*[sS])", clean(text))
    if match is None:
        return ""
    count = float(match[1].replace("_", ""))
    return f"could be minutes or months; write {count:g}m or {count * 30:g}d"


def path(given: str | os.PathLike[str], base: Path = Path()) -> Path:
    """A path as a shell would read it, relative to `base`. One that exists as written is kept."""
    text = os.fspath(given)
    if "\0" in text:
        raise ValueError("is not a path")
    if os.path.lexists(base / text):
        return base / text
    text = clean(text)
    if text.lower().startswith("file:///"):
        return Path(unquote(text[len("file://") :]))
    text = os.path.expandvars(os.path.expanduser(text))
    if unset := re.search(r"(?:^\$|/\$|\$\{)\{?([A-Za-z_]\w*)(?![\w:])", text):
        raise ValueError(f"uses the variable {unset[1]}, which is not set")
    if has_placeholder(text):
        raise ValueError(PLACEHOLDER)
    if re.match(r"[A-Za-z]:\\|\.\.?\\", text):
        raise ValueError("is a Windows path; give a path on this machine, with forward slashes")
    return base / re.sub(r"""\\([ ()\[\]&;'"])""", r"\1", text)


def address(text: str) -> str:
    """Normalize HOST[:PORT…]: no scheme or final slash, and IPv6 in brackets."""
    text = re.sub(r"(?i)^tcp://", "", clean(text)).removesuffix("/")
    if "://" in text:
        scheme = text.partition("://")[0]
        raise ValueError(f"has the scheme {scheme}://; use HOST:PORT with the node's client port")
    if text in ("::", "::1"):
        return f"[{text}]"
    if text.startswith("["):
        host = text[1:].partition("]")[0]
        if ":" not in host or not is_ip(host):
            raise ValueError("has no IPv6 address in its brackets; use the form [::1]:7001")
    elif "::" in text or text.count(":") >= 7:
        raise ValueError("needs brackets around the IPv6 address, as in [::1]:7001")
    elif (dotted := re.match(r"(\d+\.){3}\d+(?=:|$)", text)) and any(
        float(part) > 255 for part in dotted[0].split(".")
    ):
        raise ValueError("has a number above 255 in its IPv4 address")
    return re.sub(r"(?i)^localhost(?=:|$)", "localhost", text)


def endpoint(text: str) -> str:
    """The ZeroMQ endpoint of a node's client port."""
    if re.fullmatch(r"ipc://\S+", text):
        return text
    try:
        host, _, port = address(text).rpartition(":")
        if not re.fullmatch("[0-9]{1,5}", port) or int(port) > 65535:
            raise ValueError("ends in no port from 1 to 65535; use tcp://host:port")
        if not re.fullmatch(r"\[[^\]]+\]|\w[\w.-]*", host):
            raise ValueError("has no valid host; use tcp://host:port")
    except ValueError as error:
        raise ValueError(f"{text!r} is not a valid endpoint: it {error}") from None
    return f"tcp://{host}:{int(port)}"


def endpoints(given: str | Iterable[str]) -> tuple[str, ...]:
    """One or more endpoints. The NAME= prefixes of a `--peers` value are ignored."""
    texts = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    if not all(isinstance(text, str) for text in texts):
        raise TypeError(f"endpoints must be strings such as 'localhost:7001', not {given!r}")
    found = [endpoint(re.sub(r"^[\w.-]+=", "", item)) for text in texts for item in items(text)]
    if not found:
        raise ValueError("name at least one endpoint, such as tcp://127.0.0.1:7001")
    return tuple(dict.fromkeys(found))


def describe_bytes(count: int) -> str:
    """A size as people read it, in a form that `size` accepts."""
    power = min(max(count.bit_length() - 1, 0) // 10, 4)
    return f"{count / 1024**power:.1f} {'KMGT'[power - 1]}iB" if power else f"{count} B"
