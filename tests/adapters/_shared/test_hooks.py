"""The checks of a framework's private hooks, on a small framework."""

import sys

import pytest

from coterie.clients.contrib._shared.hooks import MissingHook, require, require_use

FRAMEWORK = """
class Worker:
    def run(self, task, options=None):
        try:
            self.emit("before")
        except OSError:
            self.emit("failed")
        self._start(task)

    def run_later(self):
        return lambda: self._wait()

    def _start(self, task): ...

    def _unused(self): ...
"""


@pytest.fixture(autouse=True)
def framework(tmp_path, monkeypatch):
    (tmp_path / "framework.py").write_text(FRAMEWORK)
    monkeypatch.syspath_prepend(tmp_path)
    yield __import__("framework")
    del sys.modules["framework"]


def test_hooks_that_are_there_pass(framework):
    assert require("framework:Worker.run", "self", "task") is framework.Worker.run
    require_use("framework", "_wait")
    require_use("framework:Worker.run", "before", "failed", "_start")


@pytest.mark.parametrize(
    ("check", "arguments", "problem"),
    [
        (require, ["framework.gone:Worker"], "is missing"),
        (require, ["framework:Worker._gone"], "is missing"),
        (require, ["framework:Worker.run", "self", "options"], "no longer takes (self, options)"),
        (require, ["framework:Worker._unused", "self", "task"], "no longer takes (self, task)"),
        (require_use, ["framework:Gone", "_start"], "is missing"),
        (require_use, ["framework", "_unused"], "no longer uses _unused"),
        (require_use, ["framework:Worker.run", "_wait"], "no longer uses _wait"),
        (require_use, ["framework", "_start", "before"], "no longer uses _start and then before"),
    ],
)
def test_the_error_names_the_hook_and_the_next_step(check, arguments, problem):
    with pytest.raises(MissingHook) as raised:
        check(*arguments)
    text = str(raised.value)
    assert f"{arguments[0]} {problem}." in text
    assert "install the last version of framework that worked" in text


def test_the_wrapper_of_a_tracing_library_hides_no_hook(framework):
    run = framework.Worker.run
    framework.Worker.run = lambda self, *args, **options: run(self, *args, **options)
    assert require("framework:Worker.run", "self", "task") is not run
    require_use("framework:Worker.run", "_start")
