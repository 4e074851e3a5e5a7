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
    return raw_name != raw_name.strip("/")


def is_mistyped_put(raw_name: str, body: bytes) -> bool:
    words = [paths.decode(part).strip(" .,;").lower() for part in raw_name.split("/")[1:]]
    if not words:
        return False
    after_id = len(words) > 1 and words[-2].isdigit()
    if has_stray_slash(raw_name) or words[-1] == "receive" or (after_id and words[-1] in VERBS):
        return True
    # "orders/ack" and "tenant/7/jobs" are ordinary names, so the body decides.
    if not _CONTROL_BODY.fullmatch(body.strip()):
        return False
    return any(
        difflib.get_close_matches(word, GUESSES, 1, 0.75) or (word.isdigit() and b'"token"' in body)
        for word in words[-2:]
    )
