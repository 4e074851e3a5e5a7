"""The tables of docs/status-codes.md, from the docstrings of `Cause`."""

import ast
import inspect
from itertools import pairwise

from coterie.nodes.monitoring.reasons import ADVISORY, CLUSTER_ERRORS, Cause

from .tables import table


def meanings() -> dict[Cause, str]:
    """Python does not keep the docstrings of attributes, so this reads the source."""
    (definition,) = ast.parse(inspect.getsource(Cause)).body
    return {
        Cause(member.value.value): " ".join(text.value.value.split())
        for member, text in pairwise(definition.body)
        if isinstance(member, ast.Assign) and isinstance(text, ast.Expr)
    }


def reference() -> str:
    texts, parts = meanings(), []
    for title, effect, codes in (
        ("Errors", "`coterie status` exits 1.", CLUSTER_ERRORS),
        (
            "Not fully replicated",
            "`coterie status` exits 0, but `coterie member wait` waits. Stop no further node.",
            set(Cause) - CLUSTER_ERRORS - ADVISORY,
        ),
        ("Warnings", "`coterie status` exits 0, and `coterie member wait` can succeed.", ADVISORY),
    ):
        rows = ((f"`{code}`", texts[code]) for code in sorted(codes))
        parts += f"## {title}", effect, table(("Code", "Meaning"), rows)
    return "\n\n".join(parts)
