"""Keeps a released test file importable after an internal name has moved or gone.

One such import would otherwise cost all tests of its file. A moved name is found by its definition,
and one that is gone fails only the tests that use it. A module that the release's manual names is
public, and gets no help. Its submodules are internal, unless the manual names them too.
"""

import ast
import difflib
import importlib
import pkgutil
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import NoReturn


class Gone:
    def __init__(self, name: str) -> None:
        self._text = f"the internal {name} is gone"

    def __getattr__(self, _: str) -> NoReturn:
        raise AttributeError(self._text)

    def __call__(self, *args: object, **kwargs: object) -> NoReturn:
        raise ImportError(self._text)


class Moved(ModuleType):
    """Passes patches on. It has no file, because the tests check that none is loaded twice."""

    def __init__(self, name: str, target: ModuleType) -> None:
        super().__init__(name)
        vars(self).update({k: v for k, v in vars(target).items() if not k.startswith("__")})
        vars(self)["_target"] = target

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        setattr(self._target, name, value)


def restore_imports(tree: Path, files: list[Path]) -> None:
    """Make the imports work that these files, and their helpers, take from the package `tree`."""
    manual = " ".join(page.read_text() for page in tree.glob("docs/**/*.md"))
    public = set(re.findall(rf"{tree.name}(?:\.\w+)+", manual))
    for module, name in _imports(tree, files):
        is_submodule = any(tree.parent.joinpath(*module.split(".")).glob(f"*/{name}.py"))
        paths = {f"{module}.{name}"} if is_submodule else {module, f"{module}.{name}"}
        is_internal = module.startswith(f"{tree.name}.") and not paths & public
        if is_internal and not _exists(module, name):
            setattr(_module(tree, module), name, _find(tree, module, name))


def _imports(tree: Path, files: list[Path]) -> list[tuple[str, str]]:
    found, files = set(), list(files)
    for file in files:  # grows by the helpers
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and node.module:
                for alias in node.names:
                    found.add((node.module, alias.name))
                    folder, helper, *_ = *node.module.split("."), alias.name
                    path = tree / "tests" / folder / f"{helper}.py"
                    if path not in files and path.exists():
                        files.append(path)
    return sorted(found)


def _exists(module: str, name: str) -> bool:
    try:
        return hasattr(__import__(module, fromlist=[name]), name)
    except ModuleNotFoundError:
        return False


def _module(tree: Path, name: str) -> ModuleType:
    """One that has moved into a folder gets its old name too, so that patches reach it."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        parent, _, last = name.rpartition(".")
        moved = list(tree.parent.joinpath(*parent.split(".")).glob(f"*/{last}.py"))
        module = sys.modules[name] = (
            Moved(name, importlib.import_module(f"{parent}.{moved[0].parent.name}.{last}"))
            if len(moved) == 1
            else ModuleType(name)
        )
        setattr(_module(tree, parent), last, module)
        return module


def _find(tree: Path, module: str, name: str) -> object:
    """The module or definition of that name which is nearest to where it was."""
    definition = re.compile(rf"^((class|def|async def) {name}\b|{name}(:| =))", re.MULTILINE)
    places = []
    for path in sorted(tree.rglob("*.py")):
        parts = path.relative_to(tree.parent).with_suffix("").parts
        if parts[1] in ("tests", "docs", "examples", ".ci"):
            continue
        dotted = ".".join(parts).removesuffix(".__init__")
        if definition.search(path.read_text()):
            places.append(f"{dotted}:{name}")
        elif dotted.endswith(f".{name}"):
            places.append(dotted)
    if not places:
        return Gone(f"{module}.{name}")
    return pkgutil.resolve_name(difflib.get_close_matches(f"{module}:{name}", places, 1, 0)[0])
