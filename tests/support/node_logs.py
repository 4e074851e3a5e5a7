"""A pytest plugin that adds the end of each node's log to the report of a failure."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import pytest

from coterie.nodes.local.launcher import Launcher

TAIL_BYTES = 8_000


def tails(paths: Iterable[Path]) -> dict[Path, str]:
    texts = {}
    for path in sorted(filter(Path.is_file, paths)):
        with suppress(OSError), path.open("rb") as log:
            log.seek(max(0, path.stat().st_size - TAIL_BYTES))
            texts[path] = log.read().decode(errors="replace")
    return texts


class NodeLogs:
    def __init__(self) -> None:
        self._running: set[Path] = set()
        self._closed: dict[Path, str] = {}

    def pytest_configure(self, config: pytest.Config) -> None:
        start = Launcher.start
        close = Launcher.close

        def start_and_track(launcher, index):
            self._running.add(launcher.directory)
            start(launcher, index)

        def read_and_close(launcher, *, gracefully):
            # A `with` block deletes the logs before pytest sees the exception.
            self._closed |= tails(launcher.directory.glob("*.log"))
            self._running.discard(launcher.directory)
            close(launcher, gracefully=gracefully)

        patch = pytest.MonkeyPatch()
        patch.setattr(Launcher, "start", start_and_track)
        patch.setattr(Launcher, "close", read_and_close)
        config.add_cleanup(patch.undo)

    def pytest_runtest_logstart(self) -> None:
        self._closed.clear()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Function):
        report = yield
        if report.failed:
            paths = [path for directory in self._running for path in directory.glob("*.log")]
            if own := (item.funcargs or {}).get("tmp_path"):  # nodes started by a command
                paths += [*own.rglob("*.log"), *own.rglob("output")]
            for path, text in (self._closed | tails(paths)).items():
                report.sections.append((f"End of {path}", text))
        return report
