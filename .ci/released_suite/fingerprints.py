"""Tells whether a test is the same in two trees, so that it runs once.

A fingerprint covers the test and every statement that it reaches by name: helpers, tables and
fixtures, also in `conftest.py` and `support/`. If a test reads the manual or an example, its
fingerprint also covers the code blocks of those pages, or all examples.

It leaves out the test's file and the modules that its names come from, because both can move.
`tests/compat/test_import_paths.py` checks the paths that must stay.
"""

import ast
import functools
import hashlib
import re
from collections import defaultdict
from pathlib import Path

EVERY_TEST = "pytestmark"
"""Also the name of all statements that take effect without being named."""
_PAGE = re.compile(r"([\w*-]+\.md)'")
_EXAMPLES = re.compile(r"'examples['/]")
_VERSION = re.compile(r"\d+\.\d+\.\d+\.dev\d+")
_MODULE = re.compile(r"(?<=from coterie)[\w.]+(?= import )|(?<=\bcoterie)(\.\w+)+(?=\.\w)")
_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def fingerprints(tests: Path, file: str) -> dict[str, str]:
    """For each test function and class of a file."""
    found = {}
    for node in ast.parse((tests / file).read_text()).body:
        if isinstance(node, _Definition) and "test" in _heading(node).lower():
            reached = _reached(tests, tests / file, node.name)
            source = "\n".join(sorted(_MODULE.sub("", one) for one in reached))
            for page in sorted(set(_PAGE.findall(source))):
                source += _code_blocks(tests.parent, page)
            if _EXAMPLES.search(source):
                source += _examples(tests.parent)
            found[node.name] = hashlib.sha256(source.encode()).hexdigest()
    return found


@functools.cache
def _code_blocks(tree: Path, page: str) -> str:
    """Without the release's number, which names its wheel."""
    pages = sorted([*tree.glob(page), *tree.glob(f"docs/**/{page}")])
    text = "".join(path.read_text() for path in pages)
    return _VERSION.sub("", "".join(re.findall(r"```.*?```", text, re.DOTALL)))


@functools.cache
def _examples(tree: Path) -> str:
    files = sorted(path for path in tree.glob("examples/**/*") if path.is_file())
    return repr([path.read_bytes() for path in files if path.suffix != ".pyc"])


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
            pending |= {(module, word) for word in _statements(module).keys() & words}
            pending |= {(one, word) for one in conftests for word in _fixtures(one) & set(words)}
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
def _fixtures(conftest: Path) -> set[str]:
    """Its other names, such as its imports, mean nothing in a test's file."""
    return {name for name, (first, *_) in _statements(conftest).items() if "fixture" in first}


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
