"""`.ci/released` skips only repeated tests, follows moved internals and notices stale entries."""

import json
import os
import runpy
import subprocess
import sys

import pytest

TEST = """
from support.values import VALUE
def helper(): return VALUE
def test_one(client): assert helper()
def test_other(): assert 1, "values"
def test_guide(): open("docs/locks.md")
def test_example(): open("examples/app.py")
from coterie.old.place import Moved
def test_internal(patch): patch("coterie.old.place.LIMIT", Moved)
"""
FILES = {
    "tests/test_a.py": TEST,
    "tests/support/values.py": "VALUE = 2",
    "tests/conftest.py": "from support import values\n@fixture\ndef client(): 3",
    "docs/locks.md": "Prose\n```python\nlock()\n```",
    "examples/app.py": "serve()",
}


def write(tree, files):
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)
    return tree


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("1", "4", {"test_other"}),
        ("2", "4", {"test_one"}),
        ("3", "4", {"test_one"}),
        ("return", "return not", {"test_one"}),
        ("lock()", "rlock()", {"test_guide"}),
        ("serve", "stop", {"test_example"}),
        ("LIMIT", "OTHER", {"test_internal"}),
        ("Moved", "Other", {"test_internal"}),
        ("Prose", "Other prose", set()),
        ("old.place", "new.deeper.place", set()),
    ],
)
def test_a_test_differs_if_anything_that_it_uses_does(root, tmp_path, old, new, changed):
    fingerprints = runpy.run_path(root / ".ci/released_suite/fingerprints.py")["fingerprints"]
    edited = {name: text.replace(old, new) for name, text in FILES.items()}
    edited["tests/moved/test_b.py"] = edited.pop("tests/test_a.py")
    before = fingerprints(write(tmp_path / "before", FILES) / "tests", "test_a.py")
    after = fingerprints(write(tmp_path / "after", edited) / "tests", "moved/test_b.py")
    assert {name for name in before if before[name] != after[name]} == changed


USES_INTERNALS = """
from shop.old.place import Moved, deleted
def test_moved(): assert Moved.__module__ == "shop.new"
def test_deleted(): deleted()
def test_repeated(): assert False
"""


@pytest.mark.parametrize(
    ("listed", "manual", "status", "output"),
    [
        (["test_deleted"], "", 0, "1 passed, 1 deselected, 1 xfailed"),
        ([], "", 1, "shop.old.place.deleted is gone"),
        (["test_*ed"], "", 1, "XPASS"),
        (["test_deleted", "test_del"], "", 1, "stale exception"),
        (["test_deleted"], "Import `shop.old.place`.", 2, "ModuleNotFoundError"),
    ],
)
def test_only_the_listed_tests_may_fail(root, tmp_path, listed, manual, status, output):
    exceptions = {f"test_a.py::{test}": "a reason" for test in listed}
    files = {
        "new.py": "class Moved: pass",
        "docs/api.md": manual,
        "tests/test_a.py": USES_INTERNALS,
        "pytest.ini": "",
        "plan.json": json.dumps(
            {"left_out": ["test_a.py::test_repeated"], "exceptions": exceptions}
        ),
    }
    env = {
        "PYTHONPATH": f"{tmp_path}{os.pathsep}{root / '.ci'}",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "released_suite.plugin", "tests/test_a.py"]
    done = subprocess.run(
        command, cwd=write(tmp_path / "shop", files), env=env, capture_output=True, text=True
    )
    assert done.returncode == status and output in done.stdout, done.stdout + done.stderr
