"""The results of a comparison, as text and as a self-contained HTML page."""

from __future__ import annotations

from html import escape
from statistics import median

import click
import msgspec

from ...clients.cli.common import table
from ..harness.runs import paired_ratio
from .workloads import BACKLOG_PER_SECOND, MORE_ROWS, OF_IDEAL, WORKLOADS

OURS = "coterie"
MICROSECONDS = "microseconds per call"

STYLE = """
:root { color-scheme: light dark }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 52rem; margin: 2rem auto; padding: 0 1rem }
h2 { font-size: 1.05rem; margin: 1.8rem 0 0.2rem }
small, th { font-weight: normal }
table { width: 100%; table-layout: fixed; font-variant-numeric: tabular-nums }
th { text-align: left; width: 4.5rem }
td + td { text-align: right; width: 6rem }
svg { display: block; width: 100%; height: 20px; fill: #9aa3ad }
svg.coterie { fill: #3b82d6 }
line { stroke: currentColor }
"""


class Row(msgspec.Struct, omit_defaults=True):
    """One workload. The dicts are by system; a ratio is coterie's figure over the rival's.

    In the sweep, `cpu` has the same for the CPU time of clients and servers together.
    """

    title: str
    unit: str
    runs: dict[str, list[float]]
    medians: dict[str, float]
    ratios: dict[str, float]
    cpu: Row | None = None


class Comparison(msgspec.Struct, omit_defaults=True):
    """`failures` has the error of each workload that has no row."""

    machine: str
    seconds: float
    pairs: int
    systems: dict[str, dict[str, str]]
    skipped: dict[str, str]
    workloads: dict[str, Row]
    failures: dict[str, str] = {}


def summarize(workload: str, runs: dict[str, list[float]]) -> Row:
    described = (WORKLOADS | MORE_ROWS)[workload]
    return row_of(described.title, described.unit, runs)


def row_of(title: str, unit: str, runs: dict[str, list[float]], cpu: Row | None = None) -> Row:
    ratios = {
        name: ratio
        for name, figures in runs.items()
        if name != OURS and (ratio := paired_ratio(runs[OURS], figures)) is not None
    }
    medians = {name: median(figures) for name, figures in runs.items()}
    return Row(title, unit, runs, medians, ratios, cpu)


def as_times(name: str, rates: Row) -> Row:
    """Convert a row of calls per second into a row of the sweep."""
    runs = {system: [round(1e6 / rate, 3) for rate in run] for system, run in rates.runs.items()}
    return row_of(name, MICROSECONDS, runs)


def worst_first(rows: dict[str, Row]) -> dict[str, Row]:
    """Sort rows of times by their highest ratio."""
    return dict(sorted(rows.items(), key=lambda row: -max(row[1].ratios.values(), default=0)))


def show_sweep(result: Comparison) -> None:
    """Print a line for each row and rival."""
    lines = []
    for name, row in result.workloads.items():
        for rival in [one for one in row.medians if one != OURS] or [""]:
            ratios = (one.ratios.get(rival) if one else None for one in (row, row.cpu))
            theirs = _figure(row, rival) if rival else "-"
            cells = (f"{ratio:.2f}" if ratio else "-" for ratio in ratios)
            lines.append((name, _figure(row, OURS), rival or "-", theirs, *cells))
    table(("row", OURS, "rival", "its time", "ratio", "CPU ratio"), lines)
    click.echo("\n".join(["", f"Times are in {MICROSECONDS}.", *_notes(result)]))


def show(result: Comparison) -> None:
    def cell(row: Row, name: str) -> str:
        if name not in row.medians:
            return "-"
        return _figure(row, name) + (f" ({row.ratios[name]:.2f})" if name in row.ratios else "")

    names, rows = result.systems, result.workloads.values()
    table(
        ("workload", "unit", *names),
        [(row.title, row.unit, *(cell(row, name) for name in names)) for row in rows],
    )
    click.echo("\n".join(["", *_notes(result)]))


def html(result: Comparison) -> str:
    notes = "".join(f"<li>{escape(note)}</li>" for note in _notes(result))
    charts = "\n".join(map(_chart, result.workloads.values()))
    return (
        '<!doctype html>\n<html lang="en"><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>coterie bench compare</title><style>{STYLE}</style>"
        f"<h1>coterie bench compare</h1><ul>{notes}</ul>"
        f"<p>Bars are medians. Lines span the lowest and highest run.</p>\n{charts}</html>\n"
    )


def _chart(row: Row) -> str:
    top = max(map(max, row.runs.values()))
    bars = []
    for name, runs in row.runs.items():
        ratio = f"ratio {row.ratios[name]:.2f}" if name in row.ratios else ""
        bars.append(
            f'<tr><th scope="row">{name}</th><td><svg class="{name}" aria-hidden="true">'
            f'<rect width="{row.medians[name] / top:.1%}" height="20"/>'
            f'<line x1="{min(runs) / top:.1%}" x2="{max(runs) / top:.1%}" y1="10" y2="10"/>'
            f"</svg></td><td>{_figure(row, name)}</td><td>{ratio}</td></tr>"
        )
    unit = f"{row.unit}, {'higher' if row.unit == 'per second' else 'lower'} is better"
    return f"<h2>{escape(row.title)} <small>({unit})</small></h2><table>{''.join(bars)}</table>"


def _figure(row: Row, name: str) -> str:
    return format(row.medians[name], ",.2f" if row.unit in ("ms", OF_IDEAL) else ",.0f")


def _notes(result: Comparison) -> list[str]:
    notes = [
        f"Medians of {result.pairs} x {result.seconds:g} s on {result.machine}.",
        "The ratio beside a rival is coterie's figure divided by the rival's.",
    ]
    if "backlog" in result.workloads:
        notes.append(f"The backlog has {BACKLOG_PER_SECOND * result.seconds:,.0f} messages.")
    for name, system in result.systems.items():
        notes.append(f"{name} {system['version']}".strip() + f": {system['durability']}")
    notes += [f"{name} was skipped: {reason}" for name, reason in result.skipped.items()]
    return [*notes, *result.failures.values()]
