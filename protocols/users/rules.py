"""Parses rules (KIND:PATTERN:read|write) and matches names against them."""

from __future__ import annotations

import fnmatch
import functools
import hashlib
import re
from collections.abc import Callable
from typing import NamedTuple

from ..checking import is_valid_name
from ..common import scopes
from ..traits import READ as READ
from ..traits import WRITE as WRITE
from .messages import User

LOCK = "lock"
CACHE = "cache"
"""The kind of the rules that govern the locks of memoized functions."""
BACKUP = "backup"
"""The kind of the rule `backup:*:read`, which allows saving backups."""
METRICS = "metrics"
"""The kind of the rule `metrics:PATTERN:read`, which shows the figures of queues and topics."""


class Rule(NamedTuple):
    kind: str
    pattern: str
    mode: str

    def __str__(self) -> str:
        return ":".join(self)


def parse_rule(text: str) -> Rule:
    """Raises ValueError. The pattern may contain colons, and only it is case-sensitive."""
    kind, _, rest = text.partition(":")
    pattern, _, mode = rest.rpartition(":")
    rule = Rule(kind.strip().lower(), pattern, mode.strip().lower())
    if not rule.kind or rule.mode not in (READ, WRITE) or not is_valid_name(pattern):
        raise ValueError(
            f"{text[:300]!r} is not a rule; write KIND:PATTERN:read or KIND:PATTERN:write, "
            "such as 'queue:jobs*:write'"
        )
    return rule


def hash_token(token: str) -> bytes:
    """Tokens are 256 random bits, so they need neither a salt nor a slow hash."""
    return hashlib.sha256(token.encode("utf-8", "replace")).digest()


def governed_by(kind: str, name: str) -> tuple[str, str]:
    """The kind and name that rules are matched against."""
    if kind == LOCK and name.startswith(scopes.MEMOIZE_PREFIX):
        return CACHE, name.split("/", 2)[-1]
    return kind, name


class Rights:
    """What one user may do."""

    def __init__(self, user: User) -> None:
        self.user = user
        self._patterns: dict[tuple[str, str], list[str]] = {}
        for kind, pattern, mode in map(parse_rule, user.rules):
            for implied in (READ, WRITE) if mode == WRITE else (READ,):
                self._patterns.setdefault((kind, implied), []).append(pattern)
        self._matchers: dict[tuple[str, str], Callable[[str], object]] = {}

    def allows(self, kind: str, mode: str, name: str) -> bool:
        kind, name = governed_by(kind, name)
        matches = self._matchers.get((kind, mode)) or self._compile(kind, mode)
        return matches(name) is not None or self.user.admin

    def allows_all(self, kind: str, mode: str) -> bool:
        return self.user.admin or "*" in self._patterns.get((kind, mode), ())

    def _compile(self, kind: str, mode: str) -> Callable[[str], object]:
        # Only * is special. fnmatch's translation does not backtrack exponentially.
        patterns = (re.sub(r"[?\[]", r"[\g<0>]", p) for p in self._patterns.get((kind, mode), ()))
        expression = "|".join(map(fnmatch.translate, patterns)) or "(?!)"
        matches = self._matchers[kind, mode] = re.compile(expression).match
        return matches


NODE = Rights(User("node", admin=True, id=scopes.NODE))
INITIAL_ADMIN = Rights(User("admin", admin=True, id=scopes.INITIAL_ADMIN))
"""The holders of the key files that `coterie init` writes. They are not replicated."""


@functools.lru_cache(maxsize=256)
def node_rights(node: str, leaving: bool) -> Rights:
    """The rights of a node's own key. Leaving needs no role and no rule."""
    return Rights(User(f"node:{node}", admin=not leaving, id=scopes.NODE))
