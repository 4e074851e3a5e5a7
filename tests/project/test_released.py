"""`.ci/released` applies its exceptions, and notices stale ones."""

import runpy
import subprocess
import sys

import pytest

TESTS = """
def test_passes(): pass
def test_fails(): assert False
def test_counts(): assert 1 + 1 == 3
"""
CORRECTED = [{"reason": "a corrected result", "edits": [["test_a.py", "== 3", "== 2"]]}]


@pytest.fixture
def apply_exceptions(root, tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_a.py").write_text(TESTS)
    apply = runpy.run_path(str(root / ".ci/released"))["apply_exceptions"]

    def apply_exceptions(*fails):
        entry = {"reason": "it's given up", "tests": fails}
        apply(tmp_path, {"corrected": CORRECTED, "fails": [entry]})

    return apply_exceptions


@pytest.mark.parametrize(
    ("listed", "status", "output"),
    [
        (["test_fails"], 0, "2 passed, 1 xfailed"),
        ([], 1, "1 failed, 2 passed"),
        (["test_fails", "test_passes"], 1, "XPASS"),
    ],
)
def test_only_the_listed_tests_may_fail(apply_exceptions, tmp_path, listed, status, output):
    apply_exceptions(*(f"test_a.py::{test}" for test in listed))
    env = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "tests"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
    assert done.returncode == status and output in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize("stale", ["test_a.py::test_fail", "test_b.py::test_fails"])
def test_an_exception_that_names_no_test_is_an_error(apply_exceptions, stale):
    with pytest.raises(SystemExit, match="must have"):
        apply_exceptions(stale)


def test_each_exception_applies_to_the_releases_tests(root):
    """Otherwise only the part `release` would find a wrong path, or an edit that does not apply."""
    command = [sys.executable, root / ".ci/released", "--", "--version"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
