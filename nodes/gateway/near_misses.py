"""Recognizes mistyped queue routes. Names may contain slashes, so these would match the put route.

Only literal slashes count: a name written with %2F is always taken as meant.
"""

from __future__ import annotations

import difflib
import re

from . import paths

VERBS = ("receive", "ack", "nack", "extend", "reject")
GUESSES = (
    *VERBS, "acknowledge", "get", "pop", "recv", "pull", "consume", "dequeue", "peek", "purge",
    "delete", "redrive", "stats", "pause", "resume",
)  # fmt: skip

_CONTROL_BODY = re.compile(rb'(\{\s*(\}|"(max|timeout|token|delay|seconds|reason)".*))?', re.DOTALL)


def has_stray_slash(raw_name: str) -> bool:
    return "" in raw_name.split("/")


def is_mistyped_put(raw_name: str, body: bytes) -> bool:
    words = [paths.decode(part).strip(" .,;").lower() for part in raw_name.split("/")[1:]]
    if not words:
        return False
    if has_stray_slash(raw_name) or words[-1] in VERBS:
        return True
    # "orders/rejected" and "tenant/7/jobs" are ordinary names, so the body decides.
    if not _CONTROL_BODY.fullmatch(body.strip()):
        return False
    return any(
        difflib.get_close_matches(word, GUESSES, 1, 0.75) or (word.isdigit() and b'"token"' in body)
        for word in words[-2:]
    )
