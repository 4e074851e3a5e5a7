"""Rules for the source tree. The import rules are import-linter contracts in pyproject.toml."""

from __future__ import annotations

import ast
import configparser
import importlib
import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest
from conftest import loaded_twice

import coterie

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("protocols", "bus", "clients", "nodes", "bench")

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PURE = tuple(
    name.removeprefix("coterie.")
    for contract in PYPROJECT["tool"]["importlinter"]["contracts"]
    if contract.get("id") == "pure"
    for name in contract["source_modules"]
)
IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "hash", "id", "__import__"}
PAUSE_S_MAX = 0.05


@dataclass(frozen=True)
class Module:
    """One source file of the package. `name` is relative to coterie: "nodes.engine"."""

    name: str
    tree: ast.Module


def module(name: str, source: str) -> Module:
    return Module(name, ast.parse(source))


def read(path: Path, root: Path) -> Module:
    source = path.read_text()
    parts = path.relative_to(root).with_suffix("").parts
    is_package = parts[-1] == "__init__"
    name = ".".join(parts[:-1] if is_package else parts)
    return Module(name, ast.parse(source, str(path)))


def source_files() -> list[Path]:
    files = [*ROOT.glob("*.py")]
    for package in PACKAGES:
        files += (ROOT / package).rglob("*.py")
    return sorted(files)


@pytest.fixture(scope="module")
def modules() -> list[Module]:
    return [read(path, ROOT) for path in source_files()]


def files_of_tests() -> list[Path]:
    return sorted((ROOT / "tests").rglob("*.py"))


def impurities(modules: Iterable[Module]) -> list[str]:
    found = []
    for module in modules:
        if not module.name.startswith(PURE):
            continue
        for node in ast.walk(module.tree):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                if node.func.id in IMPURE_CALLS:
                    found.append(f"{module.name}:{node.lineno}: {node.func.id}()")
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                # random.Random is a seeded source; random.random() is the shared one.
                if node.value.id == "random" and node.attr != "Random":
                    found.append(f"{module.name}:{node.lineno}: random.{node.attr}")
            elif isinstance(node, ast.For | ast.comprehension) and is_set(node.iter):
                found.append(f"{module.name}: iterates over a set: {ast.unparse(node.iter)}")
    return found


def is_set(node: ast.expr) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id in {"set", "frozenset"}
    return isinstance(node, ast.Set | ast.SetComp)


def sleeps(module: Module) -> list[str]:
    """Calls of `sleep`, except `asyncio.sleep(0)` and the short pause in a polling loop."""
    polls: set[ast.AST] = set()
    for node in ast.walk(module.tree):
        if isinstance(node, ast.While) and not isinstance(node.test, ast.Constant):
            polls.update(ast.walk(node))
    found = []
    for node in ast.walk(module.tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] == "sleep":
            pause = node.args[0].value if isinstance(node.args[0], ast.Constant) else None
            short = isinstance(pause, int | float) and pause <= PAUSE_S_MAX
            if pause != 0 and not (short and node in polls):
                found.append(f"{module.name}:{node.lineno}")
    return found


def test_import_contracts_hold() -> None:
    code = "from importlinter.cli import lint_imports_command as main; main(['--no-cache'])"
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr


def test_protocols_engine_simulator_and_client_core_are_pure(modules: list[Module]) -> None:
    assert impurities(modules) == []


@pytest.mark.parametrize(
    ("name", "source"),
    [
        ("protocols.lock", "x = random.random()"),
        ("protocols.lock", "x = hash('a')"),
        ("protocols.lock", "for x in {1, 2}: pass"),
        ("protocols.lock", "x = [y for y in set(z)]"),
    ],
)
def test_an_impurity_is_detected(name: str, source: str) -> None:
    assert len(impurities([module(name, source)])) == 1


def test_the_root_holds_two_modules() -> None:
    assert [path.name for path in sorted(ROOT.glob("*.py"))] == ["__init__.py", "__main__.py"]


def test_packages_are_those_of_the_tree() -> None:
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    listed = sorted(config["options"]["packages"].split())
    folders = {path.parent for path in source_files()}
    found = sorted(".".join(("coterie", *folder.relative_to(ROOT).parts)) for folder in folders)
    assert listed == found
    assert [folder for folder in folders if not (folder / "__init__.py").exists()] == []
    assert config["options"]["package_dir"].split() == ["coterie", "=", "."]


def test_git_ignores_no_source_file() -> None:
    """The linter and the image would leave it out too."""
    command = ["git", "check-ignore", "--no-index", *map(str, source_files())]
    assert subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout == ""


def test_no_other_folder_of_the_root_is_a_package() -> None:
    packages = {path.parent.name for path in ROOT.glob("[!.]*/__init__.py")} - {"build"}
    assert packages == set(PACKAGES)


def test_the_version_is_the_same_in_both_places() -> None:
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    assert config["metadata"]["version"] == coterie.__version__


def test_every_module_says_what_it_is_for(modules: list[Module]) -> None:
    assert [module.name for module in modules if not ast.get_docstring(module.tree)] == []


def test_only_a_group_assigns_its_own_state(modules: list[Module]) -> None:
    assigned = [
        f"{module.name}:{node.lineno}"
        for module in modules
        if module.name.startswith("protocols.raft.")
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node).startswith(("group.", "control."))
    ]
    assert not assigned, "call a method of the group, or of the part that owns the attribute"


def test_no_exception_is_raised_twice() -> None:
    """Raising one instance again grows its traceback, which keeps all its frames alive."""
    constant = re.compile(r"^\s*raise _?[A-Z][A-Z_]+(?: from .*)?$", re.MULTILINE)
    assert [path.name for path in source_files() if constant.search(path.read_text())] == []


def test_tests_wait_for_conditions() -> None:
    found = [place for path in files_of_tests() for place in sleeps(read(path, ROOT))]
    assert found == []


@pytest.mark.parametrize(
    ("source", "waits_for_time"),
    [
        ("time.sleep(1)", True),
        ("async def f():\n    await asyncio.sleep(0.01)", True),
        ("while True:\n    time.sleep(0.01)", True),
        ("while not done():\n    time.sleep(2)", True),
        ("while not done():\n    time.sleep(0.01)", False),
        ("async def f():\n    await asyncio.sleep(0)", False),
    ],
)
def test_a_sleep_is_detected(source: str, waits_for_time: bool) -> None:
    assert bool(sleeps(module("t", source))) == waits_for_time


APPLICATION_WORDS = re.compile(
    r"\b(queue[sd]?|cach(e[sdr]?|ing)|users?|body|bodies|purg(e[sd]?|ing)"
    r"|hand(s|ed|ing)? ?overs?|full disks?|disks? (\w+ )?full|disk space)\b"
)


def application_words(source: str) -> list[str]:
    """In prose and in names, also across a line break."""
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", source)
    return [found[0] for found in APPLICATION_WORDS.finditer(" ".join(words).lower())]


def test_raft_has_no_word_for_what_it_replicates() -> None:
    files = [*(ROOT / "protocols/raft").rglob("*.py"), ROOT / "protocols/replica/log_plugin.py"]
    found = {str(path.relative_to(ROOT)): application_words(path.read_text()) for path in files}
    assert len(found) > 1
    assert {path: words for path, words in found.items() if words} == {}


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("port.disk_full() or Code.DISK_FULL", ["disk full", "disk full"]),
        ("# after a full\n# disk", ["full disk"]),
        ("class BodyFile: users_revision = is_handing_over", ["body", "users", "handing over"]),
        ("nobody fills a deque with a full batch", []),
    ],
)
def test_an_application_word_is_detected(source: str, words: list[str]) -> None:
    assert application_words(source) == words


def test_a_module_under_two_names_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    assert loaded_twice() == {}
    monkeypatch.setitem(sys.modules, "bench", importlib.import_module("coterie.bench"))
    assert list(loaded_twice()) == [ROOT / "bench" / "__init__.py"]


def loaded_after(code: str) -> list[str]:
    """The modules a fresh interpreter has loaded after `code`."""
    script = f"{code}\nimport json, sys\nprint(json.dumps(sorted(sys.modules)))"
    run = subprocess.run(
        [sys.executable, "-c", script], cwd="/", capture_output=True, text=True, timeout=60
    )
    assert run.returncode == 0, run.stderr
    loaded: list[str] = json.loads(run.stdout.splitlines()[-1])
    return loaded


HEAVY = ("aiohttp", "redis", "rich", "prometheus_client", "coterie.nodes")


def heavy(loaded: Iterable[str]) -> list[str]:
    return [n for n in loaded if any(n == h or n.startswith(h + ".") for h in HEAVY)]


def test_importing_coterie_loads_nothing_else_of_ours() -> None:
    loaded = loaded_after("import coterie")
    assert [name for name in loaded if name.startswith("coterie.")] == []
    assert heavy(loaded) == []


@pytest.mark.parametrize("name", ["Client", "AsyncClient", "Lock", "Grant", "Fence", "Timeout"])
def test_a_client_loads_no_node(name: str) -> None:
    assert heavy(loaded_after(f"import coterie; coterie.{name}")) == []


def test_a_client_and_its_codec_load_no_state_machine() -> None:
    code = (
        "import coterie; coterie.Client, coterie.AsyncClient\n"
        "from coterie.clients.runtime.wire_codec import codec_for; codec_for([])\n"
        "from coterie.protocols.plugin import StateMachine\n"
        "assert StateMachine.__subclasses__() == [], StateMachine.__subclasses__()"
    )
    assert "coterie.protocols.replica" not in loaded_after(code)


def test_the_lock_command_loads_no_node() -> None:
    code = (
        "from coterie.__main__ import main\n"
        "try: main(['lock', '--help'])\nexcept SystemExit as e: assert e.code == 0, e.code"
    )
    assert heavy(loaded_after(code)) == []


def test_every_public_name_resolves() -> None:
    for name in coterie.__all__:
        value = getattr(coterie, name)
        assert value.__name__ == name
        assert name in dir(coterie)
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        _ = coterie.nonsense  # type: ignore[attr-defined]


def test_the_type_checker_sees_the_same_public_names() -> None:
    tree = ast.parse((ROOT / "__init__.py").read_text())
    seen = {
        (alias.asname, f".{node.module}")
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node.level
        for alias in node.names
    }
    assert seen == set(coterie._MODULES.items())
