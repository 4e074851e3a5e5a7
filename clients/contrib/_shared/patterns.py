"""Redis's glob patterns: `*`, `?`, `[a-z]`, `[^a-z]` and a backslash that escapes."""

from __future__ import annotations

import re

_TOKEN = re.compile(r"\\.|\[(?:\\.|[^\]\\])*\]|.", re.DOTALL)
_MEMBER = re.compile(r"(\\?.)(?:-(\\?.))?", re.DOTALL)


def escape(text: str) -> str:
    """Return the pattern that matches only `text`."""
    return re.sub(r"[*?\[\\]", r"\\\g<0>", text)


class Pattern:
    """A compiled pattern. Every match starts with `prefix`."""

    def __init__(self, pattern: str) -> None:
        tokens = _TOKEN.findall(pattern)
        literal = next((n for n, token in enumerate(tokens) if _is_wild(token)), len(tokens))
        self.prefix = "".join(token[-1] for token in tokens[:literal])
        self.open_ended = tokens[-1:] == ["*"]
        """Whether a match still matches with text appended."""
        runs = [""]
        for token in tokens:
            if token == "*":
                runs.append("")
            else:
                runs[-1] += _expression(token)
        # Atomic groups, or each star would multiply the cost of a mismatch.
        middle = "".join(f"(?>.*?{run})" for run in runs[1:-1])
        last = f".*{runs[-1]}" if len(runs) > 1 else ""
        self.matches = re.compile(runs[0] + middle + last, re.DOTALL).fullmatch


def _is_wild(token: str) -> bool:
    return token in ("*", "?") or (token[0] == "[" and len(token) > 1)


def _expression(token: str) -> str:
    if not _is_wild(token):
        return re.escape(token[-1])
    if token == "?":
        return "."
    negated = token[1] == "^"
    ranges = [
        "-".join(map(re.escape, sorted((first[-1], (last or first)[-1]))))
        for first, last in _MEMBER.findall(token[1 + negated : -1])
    ]
    if not ranges:
        return "." if negated else "(?!)"
    return f"[{'^' * negated}{''.join(ranges)}]"
