"""Markdown tables."""

import re
from collections.abc import Iterable


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [" | ".join(cell.replace("|", r"\|") for cell in row) for row in (head, *rows)]
    lines = [f"| {line} |" for line in lines]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])


def with_code(text: str) -> str:
    """A message of the product, with its flags and quoted commands as code."""
    return re.sub(r"'(coterie [^']*)'|(--[a-z-]+)", lambda m: f"`{m[1] or m[2]}`", text)
