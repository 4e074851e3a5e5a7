"""The tests in `contract/` use only public names, so that later releases can run them unchanged."""

import ast
import re
from pathlib import Path

import pytest

import coterie

from support.import_paths import import_paths

SUPPORT = Path(__file__).parents[1] / "support"
HARNESS = {"clusters", "healing", "ports", "processes"}
"""These helpers start nodes and programs for `conftest.py`. They may use any name."""

COMMAND_LINE = {"coterie.__main__.cli", "coterie.__main__.main"}
"""The `coterie` command, for a test that runs it in its own process."""


@pytest.fixture(scope="module")
def public(root):
    manual = "\n".join(page.read_text() for page in root.glob("docs/**/*.md"))
    paths = import_paths(manual) | {f"coterie.{name}" for name in coterie.__all__} | COMMAND_LINE
    # The manual names a module, and then its members in prose.
    words = set(re.findall(r"\w+", " ".join(re.findall(r"`[^`]+`", manual))))

    def is_public(path):
        module, _, name = path.rpartition(".")
        return path in paths or (module in paths and name in words)

    return is_public


def imported_helpers(statement):
    """The files of `support/` that an import statement names."""
    found = re.match(r"(?:from|import) support\b(?:\.(\w+)| import (.*))", statement)
    names = re.findall(r"\w+", found[1] or found[2]) if found else []
    return [path for name in names if (path := SUPPORT / f"{name}.py").exists()]


def private_uses(source, public):
    tree = ast.parse(source)
    used = set()
    for node in ast.walk(tree):
        match node:
            case ast.ImportFrom(module, level=level) if level or module == "conftest":
                used.add(ast.unparse(node))
            case ast.ImportFrom() | ast.Import():
                for helper in imported_helpers(ast.unparse(node)):
                    if helper.stem not in HARNESS:
                        used.update(private_uses(helper.read_text(), public))
            case ast.Attribute(owner, name) if re.fullmatch(r"_(?!_.*__$).*", name):
                if ast.unparse(owner) not in ("self", "cls", "os"):
                    used.add(name)
    paths = import_paths(ast.unparse(tree))
    # `from coterie.clients.contrib import otel` needs only `otel` to be public.
    leaves = {path for path in paths if not any(one.startswith(f"{path}.") for one in paths)}
    return sorted(used | {path for path in leaves if not public(path)})


def test_contract_tests_use_only_public_names(root, public):
    files = sorted(root.glob("tests/contract/**/*.py"))
    assert files
    found = {file.relative_to(root): private_uses(file.read_text(), public) for file in files}
    assert {name: uses for name, uses in found.items() if uses} == {}


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("from coterie import Client, Timeout", 0),
        ("from coterie.clients.contrib import otel", 0),
        ("from coterie.protocols.plugin import Operation", 0),
        ("import coterie.clients.contrib.celery", 0),
        ("self._total = type(value).__name__", 0),
        ("from coterie.clients.core.core import Core", 1),
        ("from coterie import clients", 1),
        ("import coterie.nodes.ports", 1),
        ("monkeypatch.setattr('coterie.clients.aio.STATUS_S', 1)", 1),
        ("client._impl", 1),
        ("from support import tiers", 0),
        ("from support.ports import find_free", 0),
        ("from support.own_gateway import at_own_gateway", 2),
        ("from ..clients.test_api import NAMES", 1),
    ],
)
def test_a_private_use_is_detected(public, source, count):
    assert len(private_uses(source, public)) == count
