"""Tells whether a test is the same in two releases, so that it runs once.

A fingerprint covers the test and every statement that it reaches by name: helpers, tables and
fixtures, also in `conftest.py` and `support/`. A test that reads the manual or an example is never
the same, because its program is not in its source.
"""

import ast
import functools
import hashlib
import re
from collections import defaultdict
from pathlib import Path

EVERY_TEST = "pytestmark"
"""Also the name of all statements that take effect without being named."""
_READS_THE_MANUAL = re.compile(r"\.md'|'(docs|examples)['/]")
_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def fingerprints(tests: Path, file: str) -> dict[str, str]:
    """For each test function and class of a file."""
    found = {}
    for node in ast.parse((tests / file).read_text()).body:
        if isinstance(node, _Definition) and "test" in _heading(node).lower():
            source = "\n".join([file, *sorted(_reached(tests, tests / file, node.name))])
            if _READS_THE_MANUAL.search(source):
                source += str(tests)
            found[node.name] = hashlib.sha256(source.encode()).hexdigest()
    return found


def _heading(node: _Definition) -> str:
    return " ".join([node.name, *map(ast.unparse, getattr(node, "bases", ()))])


def _reached(tests: Path, path: Path, test: str) -> set[str]:
    conftests = [folder / "conftest.py" for folder in path.parents if folder.is_relative_to(tests)]
    pending, visited, sources = {(path, test), (path, EVERY_TEST)}, set(), set()
    while pending:
        module, name = place = pending.pop()
        visited.add(place)
        for source in _statements(module).get(name, ()):
            sources.add(source)
            words = re.findall(r"\w+", source)  # also in strings, which may be programs
            pending |= {
                (one, w) for one in (module, *conftests) for w in _statements(one).keys() & words
            }
            for helper, imported in re.findall(
                r"support(?:\.| import )(\w+)(?: import (\w+)$)?", source
            ):
                other = tests / "support" / f"{helper}.py"
                pending |= {
                    (other, one) for one in ([imported] if imported else _statements(other))
                }
        pending -= visited
    return sources


@functools.cache
def _statements(module: Path) -> dict[str, list[str]]:
    """A module's top-level statements, by the name that they define."""
    found = defaultdict(list)
    for node in ast.parse(module.read_text()).body if module.exists() else ():
        source = ast.unparse(node)
        match node:
            case ast.Import(aliases) | ast.ImportFrom(_, aliases):
                for alias in aliases:
                    single = f"{source.partition('import ')[0]}import {alias.name}"
                    found[alias.asname or alias.name.partition(".")[0]].append(single)
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                found[name].append(source)
            case ast.Expr(ast.Constant()):
                pass
            case _ if isinstance(node, _Definition) and "autouse=True" not in source:
                found[node.name].append(source)
            case _:
                found[EVERY_TEST].append(source)
    return dict(found)
