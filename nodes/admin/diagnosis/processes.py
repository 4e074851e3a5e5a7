"""What the nodes report of their settings, plugins, idempotency keys, disks and stores."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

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
from .groups import Report
from .survey import Survey

SLOW_WRITE_MS = 250


def settings(survey: Survey) -> Iterator[Reason]:
    for name, report in survey.reports.items():
        yield from msgspec.convert(report["process"].get("overrides", []), list[Reason])
        if name in survey.members:
            yield from msgspec.convert(report["process"].get("risks", []), list[Reason])


def plugin_problems(reports: Mapping[str, Report]) -> list[Reason]:
    stopped: dict[tuple[str, ...], list[str]] = {}
    unsaved: dict[tuple[str, ...], list[str]] = {}
    edited = []
    for name, report in reports.items():
        raft = report["raft"]
        for key, found in (("stopped_plugins", stopped), ("unsaved_plugins", unsaved)):
            for plugin, summary, *step in raft.get(key, ()):
                cause = raft.get("plugin_errors", {}).get(plugin)  # Only an admin gets it.
                words = f"{summary}: {cause}" if cause else summary
                found.setdefault((plugin, words, *step), []).append(name)
        edited += [plugin_differs(name, one) for one in raft.get("edited_plugins", ())]
        edited += [plugin_resync(name, one) for one in raft.get("resyncing_plugins", ())]
    problems = [plugin_stopped(nodes, *fault) for fault, nodes in stopped.items()]
    return problems + [plugin_unsaved(nodes, *fault) for fault, nodes in unsaved.items()] + edited


def short_key_windows(reports: Mapping[str, Report]) -> list[Reason]:
    windows = {
        int(number): state["key_window_s"]
        for report in reports.values()
        for number, state in report["raft"]["groups"].items()
        if "key_window_s" in state and state["key_window_s"] < KEPT_US / 1e6
    }
    return [short_key_window(sorted(windows), min(windows.values()))] if windows else []


def slow_disks(reports: Mapping[str, Report]) -> list[Reason]:
    times = {n: report["process"].get("log_write_ms_recent", 0) for n, report in reports.items()}
    return [slow_disk(node, time_ms) for node, time_ms in times.items() if time_ms > SLOW_WRITE_MS]


def store_problems(reports: Mapping[str, Report]) -> list[Reason]:
    nodes: dict[str, list[str]] = {}
    for name, report in reports.items():
        store = report["process"].get("store") or {}
        if text := store.get("failure") or store.get("warning"):
            nodes.setdefault(text, []).append(name)
    return [store_problem(names, text) for text, names in nodes.items()]
