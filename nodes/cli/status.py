"""The `status` command: nodes, partition placement and queues."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import click

from ...clients.cli import queue as queue_commands
from ...clients.errors import CoterieError
from ...clients.sync import Client
from ...protocols.placement.messages import Ring, RingRow
from ...protocols.plugin import GroupId
from ..admin.administration import Administration
from ..admin.diagnosis import GroupSummary
from ..admin.status import (
    aligned,
    collect,
    key_table,
    queue_space,
    round_trip_line,
    summary,
    to_json,
    to_table,
    to_text,
)
from .common import checking, endpoints_option, json_option, listed

COLUMNS = ("GROUP", "SHOULD HOLD", "HOLDS", "LEADER", "MOVING")
QUEUES_SHOWN = 20
WAIT_S = 1.0
"""Longer than an election takes."""


class RingView(NamedTuple):
    """The placement and what the responding nodes say of each group."""

    ring: Ring
    states: Mapping[GroupId, GroupSummary]

    def _state(self, group: GroupId) -> GroupSummary:
        return self.states.get(group, GroupSummary("", ()))

    def as_json(self) -> dict[str, Any]:
        groups = [
            {
                "group": row.group,
                "should_hold": list(row.nodes),
                "holds": [{"node": node, "voter": voter} for node, voter in row.members],
                "responding": [
                    node for node, _ in row.members if node in self._state(row.group).copies
                ],
                "leader": self._state(row.group).leader or None,
                "moving": row.moving,
            }
            for row in self.ring.groups
        ]
        return {"remaining": self.ring.remaining, "groups": groups}

    def as_table(self) -> str:
        """The placement table and its summary."""
        cells = [
            (
                str(row.group),
                " ".join(row.nodes),
                self._holders(row),
                self._state(row.group).leader or "nobody",
                "yes" if row.moving else "",
            )
            for row in self.ring.groups
        ]
        words = self.summary()
        return f"{aligned([COLUMNS, *cells])}\n\n{words}" if cells else words

    def label(self, group: GroupId, node: str) -> str:
        """A copy that does not respond has a question mark."""
        return node if node in self._state(group).copies else f"{node}?"

    def _holders(self, row: RingRow) -> str:
        """A learner is in parentheses."""
        labels = [(self.label(row.group, node), voter) for node, voter in row.members]
        return " ".join(label if voter else f"({label})" for label, voter in labels) or "-"

    def _shortages(self) -> list[str]:
        counts: Counter[tuple[int, int]] = Counter()
        for row in self.ring.groups:
            voters = [node for node, voter in row.members if voter]
            counts[sum(node in self._state(row.group).copies for node in voters), len(voters)] += 1
        return [
            f"in {count} of {self.ring.partitions} partitions, only {responding} of {copies} copies"
            f" {'responds' if responding == 1 else 'respond'}"
            for (responding, copies), count in sorted(counts.items())
            if responding < copies
        ]

    def summary(self) -> str:
        """The placement in one sentence."""
        ring = self.ring
        if not ring.partitions:
            return "the partitions are not created yet"
        faults = self._shortages()
        if ring.remaining:
            verb = "has" if ring.remaining == 1 else "have"
            faults.insert(
                0, f"{ring.remaining} of {ring.partitions} partitions still {verb} to move"
            )
        if faults:
            return "; ".join(faults)
        copies = min((sum(voter for _, voter in row.members) for row in ring.groups), default=0)
        each = f"{copies} {'copy' if copies == 1 else 'copies'} each"
        return f"{ring.partitions} partitions, {each}, are in place"


def collect_ring(endpoints: Sequence[str], states: Sequence[GroupSummary]) -> RingView | None:
    """The placement, or None if it is unavailable."""
    with Administration(endpoints, WAIT_S) as administration:
        try:
            return RingView(administration.ring(), dict(enumerate(states)))
        except CoterieError:
            return None


def collect_queues(endpoints: Sequence[str]) -> list[dict[str, Any]]:
    """The queues and their partitions; empty if they are unavailable."""
    with Client(endpoints, name="coterie status", timeout=WAIT_S) as client:
        try:
            return queue_commands.placed(client)
        except CoterieError:
            return []


def show_queues(queues: Sequence[Mapping[str, Any]], ring: RingView) -> None:
    """Print the first `QUEUES_SHOWN` queues."""
    click.echo("")
    queue_commands.show(
        [
            {**one, "replicas": [ring.label(one["partition"], node) for node in one["replicas"]]}
            for one in queues[:QUEUES_SHOWN]
        ]
    )
    if len(queues) > QUEUES_SHOWN:
        click.echo(f"… and {len(queues) - QUEUES_SHOWN} more: coterie queue ls")


@click.command()
@endpoints_option
@json_option
def status(endpoints: str, as_json: bool) -> NoReturn:
    """Show the nodes, partitions and queues, and how many more nodes may fail.

    Exits 1, with the cause and the next step, if a Raft group is unavailable, or if nodes belong to
    different clusters or have incompatible versions. Other problems are only warnings, even a
    failed Redis store.
    """
    addresses = listed(endpoints)
    with checking("--endpoints"):
        found = collect(addresses)
    ring = collect_ring(addresses, found.diagnosis.groups) if found.quorum else None
    queues = collect_queues(addresses) if ring and found.ok else []
    if as_json:
        content = {**to_json(found), "ring": ring and ring.as_json(), "queues": queues}
        click.echo(json.dumps(content, indent=2))
    else:
        if sys.stdout.isatty():
            from ...clients.cli.console import EscapingConsole

            console = EscapingConsole()
            console.print(to_table(found, console.width))
            click.echo(f"\n{summary(found)}")
        else:
            click.echo(to_text(found))
        if round_trips := round_trip_line(found):
            click.echo(f"\n{round_trips}")
        if keys := key_table(found):
            click.echo(f"\n{keys}")
        if ring:
            click.echo(f"\n{ring.as_table()}")
        if space := queue_space(found):
            click.echo(f"\n{space}")
        if ring and queues:
            show_queues(queues, ring)
    sys.exit(0 if found.ok else 1)
