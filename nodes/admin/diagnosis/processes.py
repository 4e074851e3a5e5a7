"""What the nodes report of their settings, plugins, idempotency keys, disks and stores."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from ....protocols.replica.idempotency import KEPT_US
from ...monitoring.reasons import (
    Reason,
    plugin_differs,
    plugin_not_edited,
    plugin_resync,
    plugin_stopped,
    plugin_unsaved,
    short_key_window,
    slow_disk,
    store_problem,
    stores_differ,
    zone_data_differs,
)
from ..report import Report
from .survey import Survey

SLOW_WRITE_MS = 250


def settings(survey: Survey) -> Iterator[Reason]:
    for name, report in survey.reports.items():
        yield from report.process.overrides
        if name in survey.members:
            yield from report.process.risks


def plugin_faults(reports: Mapping[str, Report]) -> list[Reason]:
    """The plugins that have stopped, or whose snapshots fail."""
    stopped: dict[tuple[str, str, str], list[str]] = {}
    unsaved: dict[tuple[str, str], list[str]] = {}
    for name, report in reports.items():
        raft = report.raft
        for plugin, summary, step in raft.stopped_plugins:
            stopped.setdefault((plugin, _cause(report, plugin, summary), step), []).append(name)
        for plugin, summary in raft.unsaved_plugins:
            unsaved.setdefault((plugin, _cause(report, plugin, summary)), []).append(name)
    problems = [plugin_stopped(nodes, *fault) for fault, nodes in stopped.items()]
    return problems + [plugin_unsaved(nodes, *fault) for fault, nodes in unsaved.items()]


def plugin_differences(reports: Mapping[str, Report], members: Collection[str]) -> Iterator[Reason]:
    """The nodes that have other code for a plugin than their peers, or another state of it."""
    edited: dict[str, list[str]] = {}
    for name, report in reports.items():
        for plugin in report.raft.edited_plugins:
            edited.setdefault(plugin, []).append(name)
    for plugin, nodes in edited.items():
        yield from _minority(plugin, nodes, members)
    for name, report in reports.items():
        yield from (plugin_resync(name, plugin) for plugin in report.raft.resyncing_plugins)


def _minority(plugin: str, edited: list[str], members: Collection[str]) -> list[Reason]:
    """Name the nodes whose code differs from that of most members, whichever is in force."""
    others = [name for name in members if name not in edited]
    if others and 2 * len(others) < len(members):
        return [plugin_not_edited(name, plugin, edited) for name in others]
    return [plugin_differs(name, plugin) for name in edited]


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


def store_differences(reports: Mapping[str, Report]) -> list[Reason]:
    """Compare the servers if all nodes name theirs, because one URL can lead to several servers,
    such as localhost, and several URLs to one."""
    stores = {name: one.process.store for name, one in reports.items() if one.process.store}
    by_server = all(store.server and store.up for store in stores.values())
    nodes: dict[frozenset[str], list[str]] = {}
    for name, store in stores.items():
        place = [store.server] if by_server else store.url.split(",")
        nodes.setdefault(frozenset(place), []).append(name)
    parties = [(names, stores[names[0]].url) for names in nodes.values()]
    return [stores_differ(parties)] if len(parties) > 1 else []


def zone_data_differences(reports: Mapping[str, Report]) -> list[Reason]:
    nodes: dict[str, list[str]] = {}
    for name, report in reports.items():
        if version := report.queue.time_zone_data:
            nodes.setdefault(version, []).append(name)
    parties = [(names, version) for version, names in nodes.items()]
    return [zone_data_differs(parties)] if len(parties) > 1 else []
