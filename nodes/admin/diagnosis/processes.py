"""What the nodes report of their settings, plugins, idempotency keys, disks and stores."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ....protocols.replica.idempotency import KEPT_US
from ...monitoring.reasons import (
    Reason,
    plugin_differs,
    plugin_resync,
    plugin_stopped,
    plugin_unsaved,
    short_key_window,
    slow_disk,
    store_problem,
)
from ..report import Report
from .survey import Survey

SLOW_WRITE_MS = 250


def settings(survey: Survey) -> Iterator[Reason]:
    for name, report in survey.reports.items():
        yield from report.process.overrides
        if name in survey.members:
            yield from report.process.risks


def plugin_problems(reports: Mapping[str, Report]) -> list[Reason]:
    stopped: dict[tuple[str, str, str], list[str]] = {}
    unsaved: dict[tuple[str, str], list[str]] = {}
    edited = []
    for name, report in reports.items():
        raft = report.raft
        for plugin, summary, step in raft.stopped_plugins:
            stopped.setdefault((plugin, _cause(report, plugin, summary), step), []).append(name)
        for plugin, summary in raft.unsaved_plugins:
            unsaved.setdefault((plugin, _cause(report, plugin, summary)), []).append(name)
        edited += [plugin_differs(name, one) for one in raft.edited_plugins]
        edited += [plugin_resync(name, one) for one in raft.resyncing_plugins]
    problems = [plugin_stopped(nodes, *fault) for fault, nodes in stopped.items()]
    return problems + [plugin_unsaved(nodes, *fault) for fault, nodes in unsaved.items()] + edited


def _cause(report: Report, plugin: str, summary: str) -> str:
    """The summary of a fault, with the text of its exception if the reader may see that."""
    words = report.raft.plugin_errors.get(plugin)
    return f"{summary}: {words}" if words else summary


def short_key_windows(reports: Mapping[str, Report]) -> list[Reason]:
    windows = {
        number: state.key_window_s
        for report in reports.values()
        for number, state in report.raft.groups.items()
        if state.key_window_s < KEPT_US / 1e6
    }
    return [short_key_window(sorted(windows), min(windows.values()))] if windows else []


def slow_disks(reports: Mapping[str, Report]) -> list[Reason]:
    times = {n: report.process.log_write_ms_recent for n, report in reports.items()}
    return [slow_disk(node, time_ms) for node, time_ms in times.items() if time_ms > SLOW_WRITE_MS]


def store_problems(reports: Mapping[str, Report]) -> list[Reason]:
    nodes: dict[str, list[str]] = {}
    for name, report in reports.items():
        store = report.process.store
        if store and (store.failure or store.warning):
            nodes.setdefault(store.failure or store.warning, []).append(name)
    return [store_problem(names, text) for text, names in nodes.items()]
