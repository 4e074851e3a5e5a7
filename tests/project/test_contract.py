"""The API's surface: the twins match, and the reference has every exported name."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import queue
import re
import threading
from pathlib import Path
from typing import Any

import pytest

import coterie

ROOT = Path(__file__).resolve().parents[2]
MANUAL = "\n".join(page.read_text() for page in (ROOT / "docs").glob("*.md"))
TWINS = [name.removeprefix("Async") for name in coterie.__all__ if name.startswith("Async")]
# Classes that match one in `threading`. The C RLock has no signatures, so use the Python one.
NAMESAKES = [
    (coterie.Barrier, threading.Barrier),
    (coterie.Condition, threading.Condition),
    (coterie.Event, threading.Event),
    (coterie.RLock, threading._RLock),  # type: ignore[attr-defined]
    (coterie.Semaphore, threading.Semaphore),
    (coterie.Semaphore, threading.BoundedSemaphore),
]


def listed(signature: inspect.Signature) -> list[tuple[str, Any, Any]]:
    return [(p.name, p.kind, p.default) for p in signature.parameters.values() if p.name != "self"]


def public_methods(kind: type) -> dict[str, Any]:
    return {name: value for name, value in inspect.getmembers(kind, callable) if name[0] != "_"}


def public_names(kind: type) -> list[str]:
    """The members of a class, and the attributes that its methods assign."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("coterie.")]
    assigned = {
        node.attr
        for base in ours
        for node in ast.walk(ast.parse(inspect.getsource(base)))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    }
    return sorted(name for name in {*dir(kind), *assigned} if name[0] != "_")


@pytest.mark.parametrize("name", TWINS)
def test_the_sync_and_async_apis_match(name: str) -> None:
    sync, asynchronous = getattr(coterie, name), getattr(coterie, f"Async{name}")
    assert public_names(sync) == public_names(asynchronous)
    for method, function in public_methods(sync).items():
        twin = getattr(asynchronous, method)
        assert listed(inspect.signature(function)) == listed(inspect.signature(twin)), method
        assert function.__doc__ and twin.__doc__, f"{method} says nothing of itself"
        assert not inspect.iscoroutinefunction(function)


@pytest.mark.parametrize("name", coterie.__all__)
def test_the_reference_has_every_public_name_and_method(name: str) -> None:
    exported = getattr(coterie, name)
    if inspect.isclass(exported) and issubclass(exported, Exception):
        assert issubclass(exported, coterie.CoterieError)
        assert f"| `{name}`" in (ROOT / "docs/errors.md").read_text()
        return
    page = (ROOT / "docs/api.md").read_text()
    section = page.split(f"\n### {name.removeprefix('Async')}\n")[1].split("\n#")[0]
    if inspect.isclass(exported) and not name.startswith("Async"):
        own = [method for method in public_methods(exported) if method in vars(exported)]
        assert [method for method in own if f"**`{method}(" not in section] == []


def test_the_errors_that_users_can_know_are_exported() -> None:
    """Those are the ones in `errors.py`, and any other of the client's that the manual names.
    An adapter's errors are imported from the adapter."""
    known = set()
    for path in (ROOT / "clients").rglob("*.py"):
        parts = path.relative_to(ROOT).with_suffix("").parts
        if parts[1] not in ("contrib", "cli"):
            for name in re.findall(r"^class (\w+)\(", path.read_text(), re.MULTILINE):
                kind = pkgutil.resolve_name(f"coterie.{'.'.join(parts)}:{name}")
                if issubclass(kind, Exception) and (parts[1] == "errors" or f"`{name}`" in MANUAL):
                    known.add(name)
    assert "Timeout" in known and sorted(known - set(coterie.__all__)) == []


def test_queue_methods_have_the_signatures_of_the_stdlib_queue() -> None:
    for method, function in public_methods(queue.Queue).items():
        if method == "shutdown":  # of Python 3.13
            continue
        ours = listed(inspect.signature(getattr(coterie.Queue, method)))
        theirs = listed(inspect.signature(function))
        assert [p[1:] for p in ours[: len(theirs)]] == [p[1:] for p in theirs], method
        added = ["timeout"] if method == "join" else []
        assert [p[0] for p in ours if p[0] in ("block", "timeout")] == [
            p[0] for p in theirs if p[0] in ("block", "timeout")
        ] + added


@pytest.mark.parametrize(("ours", "namesake"), NAMESAKES)
def test_a_namesake_is_honoured(ours: type, namesake: type) -> None:
    methods = public_methods(ours)
    for method, function in public_methods(namesake).items():
        if method in ("isSet", "notifyAll"):  # deprecated there
            continue
        assert listed(inspect.signature(methods[method])) == listed(inspect.signature(function))
    for name, value in inspect.getmembers(namesake):
        assert not isinstance(value, property) or name == "parties" or hasattr(ours, name)
