"""`.ci/released` follows moved internals and notices stale exceptions."""

import json
import os
import subprocess
import sys

import pytest


def write(tree, files):
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)
    return tree


USES_INTERNALS = """
from shop.old.place import Moved, deleted
def test_moved(): assert Moved.__module__ == "shop.new"
def test_deleted(): deleted()
def test_hangs(): assert False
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
        "plan.json": json.dumps({"not_run": {"test_a.py::test_hangs": ""}, "fails": exceptions}),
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


def test_each_exception_names_a_file_of_the_releases_suite(root):
    """Otherwise only the release tier would find a wrong path, or an edit that does not apply."""
    command = [sys.executable, root / ".ci/released", "--", "--version"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
