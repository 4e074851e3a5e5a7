"""The pytest plugin that applies the runner's `plan.json` to one release's tests.

An exception's tests still run, and must fail. One that passes or matches no test is stale.
"""

import json
import re
import runpy
from collections.abc import Sequence
from pathlib import Path

import pytest

from .internals import restore_imports

TIERS = Path(__file__).resolve().parents[2] / "tests" / "support" / "tiers.py"


def matches(pattern: str, nodeid: str) -> bool:
    """A pattern names a test, or all cases of a function or class. Only `*` is special."""
    expression = ".*".join(map(re.escape, pattern.split("*")))
    return re.match(rf"tests/{expression}($|\[|::)", nodeid) is not None


class Plan:
    def __init__(
        self, left_out: list[str], exceptions: dict[str, str], parts: Sequence[str] = ()
    ) -> None:
        self._parts = parts
        self._part_of = runpy.run_path(str(TIERS))["part_of"]
        self._left_out = {f"tests/{test}" for test in left_out}
        self._exceptions = exceptions
        self._unused = list(exceptions)

    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        kept, left_out = [], []
        for item in items:
            definition = "::".join(item.nodeid.partition("[")[0].split("::")[:2])
            is_due = definition not in self._left_out and self._is_selected(item)
            (kept if is_due else left_out).append(item)
            for pattern, reason in self._exceptions.items():
                if matches(pattern, item.nodeid):
                    item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
        config.hook.pytest_deselected(items=left_out)
        items[:] = kept

    def _is_selected(self, item: pytest.Item) -> bool:
        slow = item.get_closest_marker("slow") is not None
        part = self._part_of(item.nodeid.removeprefix("tests/"), slow=slow)
        return not self._parts or part in ("quick", "gate", *self._parts)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._unused = [one for one in self._unused if not matches(one, report.nodeid)]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        option = session.config.option
        is_partial = option.keyword or option.markexpr or option.collectonly or session.exitstatus
        if not is_partial and not self._parts and not hasattr(session.config, "workerinput"):
            for pattern in self._unused:
                print(f"\nstale exception, which matches no test: {pattern}")
                session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_load_initial_conftests(early_config: pytest.Config, args: list[str]) -> None:
    tree = early_config.rootpath
    files = [Path(one) for one in args if one.endswith(".py") and Path(one).exists()]
    restore_imports(tree, [*tree.glob("tests/**/conftest.py"), *files])


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Plan(**json.loads((config.rootpath / "plan.json").read_text())))
