"""Finds the nodes and links that are much slower than the rest, from status reports. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from statistics import median_low
from typing import TypeAlias

from ...monitoring.reasons import Cause, Reason
from ..report import Report, RoundTrip

Reports: TypeAlias = Mapping[str, Report]
Links: TypeAlias = dict[tuple[str, ...], float]
"""Milliseconds by sorted pair of nodes."""

OUTLIER_FACTOR = 3
DISTANCE_MS = 30.0
"""The default timeouts suit this round trip, so a smaller excess is no outlier."""
JITTER_MS = 100.0
"""Half of TCP's least retransmission timeout."""
EXCESS_LINKS_MIN = 2
"""A slow node has this many more slow links than fast ones. One link could blame either end."""
DISTANCE_STEP = (
    "look for a full link, packet loss or a lack of CPU there. Give a distant node --avoid-leading"
)


def by_node(reports: Reports) -> dict[str, float]:
    """The usual round trip of each responding node to the others, in milliseconds."""
    links = _links(reports, lambda times: times.median_ms)
    times = _by_node(_without(links, [node for node in _by_node(links) if node not in reports]))
    return {node: median_low(times[node]) for node in times}


def warnings(
    reports: Reports,
    avoid_leading: Collection[str],
    zones: Mapping[str, str],
    stopped: Collection[str] = (),
) -> list[Reason]:
    """The distance of a node that avoids leading is intended. The peers of a `stopped` node still
    report their old round trips to it."""
    usual = _without(_links(reports, lambda times: times.median_ms), stopped)
    high = _links(reports, lambda times: times.high_ms)
    if not usual:
        return []
    jitter = {pair: high[pair] - usual[pair] for pair in usual}
    # One distant zone of three slows most links, so compare with the closest zones.
    across = [time_ms for (a, b), time_ms in usual.items() if zones.get(a) != zones.get(b)]
    normal_ms = min([_typical_ms(usual), *across])
    # While all nodes are busy, their round trips differ by chance.
    margin_ms = DISTANCE_MS + median_low(jitter.values())
    limit_ms = OUTLIER_FACTOR * normal_ms + margin_ms
    reasons = []
    named: list[str] = []
    for nodes, time_ms in _outliers(usual, limit_ms, avoid_leading).items():
        named += nodes
        message = (
            f"a round trip {_describe(nodes)} takes {time_ms:.0f} ms, and"
            f" {normal_ms:.1f} ms elsewhere"
        )
        reasons.append(Reason(Cause.SLOW_LINK, message, DISTANCE_STEP))
    leader, least_ms = _only_leader(usual), min(usual.values())
    if leader and not (named or avoid_leading) and least_ms > margin_ms:
        message = (
            f"a round trip to {leader} takes {least_ms:.0f} ms or more, and no link between other"
            " nodes is measured"
        )
        reasons.append(Reason(Cause.SLOW_LINK, message, DISTANCE_STEP))
    limit_ms = OUTLIER_FACTOR * _typical_ms(jitter) + JITTER_MS
    for nodes, time_ms in _outliers(jitter, limit_ms, named).items():
        message = f"round trips {_describe(nodes)} often take {time_ms:.0f} ms more than usual"
        step = "look for packet loss, a full link or a CPU limit there"
        reasons.append(Reason(Cause.SLOW_LINK, message, step))
    return reasons


def _links(reports: Reports, figure: Callable[[RoundTrip], float]) -> Links:
    """One end's word is enough: a node that loses packets often fails to report in time."""
    links: Links = {}
    for node, report in reports.items():
        for peer, times in report.raft.round_trips.items():
            pair = tuple(sorted((node, peer)))
            links[pair] = max(links.get(pair, 0.0), figure(times))
    return links


def _by_node(links: Links) -> dict[str, list[float]]:
    times: dict[str, list[float]] = {}
    for pair, time_ms in links.items():
        for node in pair:
            times.setdefault(node, []).append(time_ms)
    return dict(sorted(times.items()))


def _only_leader(links: Links) -> str | None:
    """The node at one end of every link. Its round trips have nothing to be compared with."""
    nodes = [node for node, times in _by_node(links).items() if len(times) == len(links)]
    return nodes[0] if len(nodes) == 1 else None


def _typical_ms(links: Links) -> float:
    return median_low(median_low(times) for times in _by_node(links).values())


def _outliers(links: Links, limit_ms: float, excused: Collection[str]) -> Links:
    """The slow nodes, each alone, and the slowest link that none of them explains.

    Only links between a leader and its followers are measured, so most links of a healthy node may
    lead to slow ones. The clearest case is therefore named first, and its links count no further.
    """
    found: Links = {}
    links = _without(links, excused)
    while times := _by_node(links):
        excess = {n: sum(1 if one > limit_ms else -1 for one in times[n]) for n in times}
        node = max(excess, key=excess.__getitem__)
        if excess[node] < EXCESS_LINKS_MIN:
            break
        found[(node,)] = median_low(times[node])
        links = _without(links, [node])
    slowest = max(links, key=links.__getitem__, default=None)
    if slowest is not None and links[slowest] > limit_ms:
        found[slowest] = links[slowest]
    return found


def _without(links: Links, nodes: Collection[str]) -> Links:
    return {pair: time_ms for pair, time_ms in links.items() if not any(n in nodes for n in pair)}


def _describe(nodes: tuple[str, ...]) -> str:
    return f"to {nodes[0]}" if len(nodes) == 1 else f"between {nodes[0]} and {nodes[1]}"
