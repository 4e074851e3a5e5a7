"""Preconditions and content negotiation (RFC 9110, sections 13 and 12.5.1)."""

from __future__ import annotations

import re
from collections.abc import Mapping

from .errors import HttpError

_TAG = r'(?:W/)?"[^"\x00-\x20\x7f]*"'


def field(headers: Mapping[str, str], name: str) -> str | None:
    """A list header, which may be spread over several lines."""
    if name not in headers:
        return None
    lines = [value for key, value in headers.items() if key.lower() == name.lower()]
    return ",".join(lines)


def etag(version: int) -> str:
    return f'"{version}"'


class Preconditions:
    """If-Match and If-None-Match. Version 0 stands for an absent key."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        self.match, self.none_match = _tags(headers, "If-Match"), _tags(headers, "If-None-Match")

    def __bool__(self) -> bool:
        return self.match is not None or self.none_match is not None

    def if_match(self, version: int) -> bool:
        return self.match is None or bool(version and self.match & {"*", etag(version)})

    def if_none_match(self, version: int) -> bool:
        weak = {"*", etag(version), f"W/{etag(version)}"}
        return not (version and self.none_match and self.none_match & weak)

    def outlast(self, version: int) -> bool:
        """Whether they also hold for every later version of the key. Versions only rise."""
        excluded = (re.fullmatch(r'(?:W/)?"([0-9]{1,20})"', tag) for tag in self.none_match or ())
        return self.match in (None, {"*"}) and all(int(e[1]) < version for e in excluded if e)

    def hold(self, version: int) -> bool:
        return self.if_match(version) and self.if_none_match(version)

    def require(self, version: int) -> None:
        if not self.hold(version):
            state = f"has the ETag {etag(version)}" if version else "does not exist"
            raise HttpError(412, "PreconditionFailed", f"the key {state}; read it again and retry")


def _tags(headers: Mapping[str, str], name: str) -> set[str] | None:
    text = field(headers, name)
    if text is None:
        return None
    if text.strip() == "*":
        return {"*"}
    if re.sub(_TAG, "", text).strip(", \t"):
        raise HttpError(400, "BadRequest", f'{name} must be * or quoted ETags, such as "42"')
    return set(re.findall(_TAG, text))


def preference(accept: str, media_type: str) -> tuple[float, int]:
    """The weight and specificity of the most specific range in `accept` that covers a type."""
    ranges = ["*/*", media_type.partition("/")[0] + "/*", media_type]
    found = [(0, 0.0)]
    for part in re.sub(r'"(?:[^"\\]|\\.)*"?', "", accept).lower().split(","):
        name = part.partition(";")[0].strip()
        if name in ranges:
            q = re.search(r";\s*q\s*=\s*([0-9]*\.?[0-9]+)", part)
            found.append((ranges.index(name), min(float(q[1]), 1.0) if q else 1.0))
    specificity, weight = max(found)
    return weight, specificity
