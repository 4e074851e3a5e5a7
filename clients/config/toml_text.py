"""Parses the TOML of config and key files, in time proportional to its size.

`tomllib` takes quadratic time for a dotted key and recurses into nested values, so the limits are
checked first. No error quotes a value, because it may be a secret.
"""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Collection
from typing import Any

WORD_CHARS_MAX = 1_000
KEY_PARTS_MAX = 16
DEPTH_MAX = 16
ENTRIES_MAX = 10_000

# Closing quotes are optional, so that an unterminated string is scanned only once.
_STRING_OR_COMMENT = re.compile(
    r'''"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\[^\n])*+"?'''
    r"""|'''(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*""",
    re.DOTALL,
)


def parse(text: str, known: Collection[str]) -> dict[str, Any]:
    """Raises ValueError, whose text continues a sentence that begins with the file's name. It
    names the key of an invalid line if that is in `known`."""
    _check_limits(text)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"is not valid TOML: {_explain(text, str(error), known)}") from None


def normalize_key(key: str) -> str:
    """Accept a key in any letter case, or spelled like its flag."""
    return key.strip().lower().replace("-", "_").lstrip("_")


def closest_key(key: str, known: Collection[str], cutoff: float = 0.6) -> str | None:
    """The known key that `key` probably misspells."""
    return next(iter(difflib.get_close_matches(key[:64], known, 1, cutoff)), None)


def _check_limits(text: str) -> None:
    syntax = _STRING_OR_COMMENT.sub(lambda match: "\n" * match[0].count("\n"), text)
    depth = 0
    for count, token in enumerate(re.finditer(r"[=,\[\]{}]|[^\s=,\[\]{}][^\n=,\[\]{}]*", syntax)):
        word = token[0].rstrip()
        depth = max(0, depth + (word in ("[", "{")) - (word in ("]", "}")))
        if word.count(".") >= KEY_PARTS_MAX:
            problem = f"a dotted key of more than {KEY_PARTS_MAX} parts"
        elif len(word) > WORD_CHARS_MAX:
            problem = f"a key or number of more than {WORD_CHARS_MAX} characters"
        elif depth > DEPTH_MAX:
            problem = f"values nested more than {DEPTH_MAX} deep"
        elif count > ENTRIES_MAX:
            problem = "too many entries"
        else:
            continue
        number = syntax.count("\n", 0, token.start()) + 1
        raise ValueError(f"has {problem} at line {number}; is it the right file?")


def _explain(text: str, error: str, known: Collection[str]) -> str:
    lines = text.rstrip("\n").split("\n")
    found = re.search(r"\(at line (\d+), column \d+\)$", error)
    number = min(int(found[1]), len(lines)) if found else len(lines)
    where = f"line {number}"
    for line in reversed(lines[:number]):  # a list may span lines
        if key := re.match(r"\s*([\w-]+)\s*[=:]", line):
            where += f" ({name})" if (name := normalize_key(key[1])) in known else ""
            break
    return f"{where}: {_advice(lines[number - 1], error)}"


def _advice(line: str, error: str) -> str:
    if "overwrite" in error or "twice" in error:
        return "the key is set twice"
    if re.search("[\u2018\u2019\u201c\u201d]", line):
        return "replace the curly quotes with straight ones"
    if re.search("[\xa0\u200b\u202f\ufeff]", line):
        return "the line has a no-break or invisible space"
    if line.lstrip().startswith("```"):
        return "delete the lines of the Markdown code fence"
    if "\\" in line:
        return "write paths with forward slashes"
    if "array" in error or re.search(r"=\s*\[", line):
        return 'write a list as ["a", "b"], with the quotes, commas and brackets'
    return 'write key = "value", with the quotes'
