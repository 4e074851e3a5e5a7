"""The pytest plugin that applies the runner's `plan.json` to the release's tests.

An exception's tests still run, and must fail. One that passes or matches no test is stale.
"""

import json
import re
from pathlib import Path

import pytest

from .internals import restore_imports


def matches(pattern: str, nodeid: str) -> bool:
    """A pattern names a test, or all cases of a function or class. Only `*` is special."""
    expression = ".*".join(map(re.escape, pattern.split("*")))
    return re.match(rf"tests/{expression}($|\[|::)", nodeid) is not None


class Plan:
    def __init__(self, not_run: dict[str, str], fails: dict[str, str]) -> None:
        self._not_run = not_run
        self._fails = fails
        self._unused = list(fails)

    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        kept, left_out = [], []
        for item in items:
            is_left_out = any(matches(pattern, item.nodeid) for pattern in self._not_run)
            (left_out if is_left_out else kept).append(item)
            for pattern, reason in self._fails.items():
                if matches(pattern, item.nodeid):
                    item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
        config.hook.pytest_deselected(items=left_out)
        items[:] = kept

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._unused = [one for one in self._unused if not matches(one, report.nodeid)]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        option = session.config.option
        is_partial = option.keyword or option.markexpr or option.collectonly or session.exitstatus
        if not is_partial and not hasattr(session.config, "workerinput"):
            for pattern in self._unused:
                print(f"\nstale exception, which matches no test: {pattern}")
                session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_load_initial_conftests(early_config: pytest.Config, args: list[str]) -> None:
    tree = early_config.rootpath
    files = [Path(one) for one in args if one.endswith(".py") and Path(one).exists()]
    restore_imports(tree, [*tree.glob("tests/**/conftest.py"), *files])


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Plan(**json.loads((config.rootpath / "plan.json").read_text())))
