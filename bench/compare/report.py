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


class Row(msgspec.Struct):
    """One workload. The dicts are by system; a ratio is coterie's figure over the rival's."""

    title: str
    unit: str
    runs: dict[str, list[float]]
    medians: dict[str, float]
    ratios: dict[str, float]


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
    ratios = {
        name: ratio
        for name, figures in runs.items()
        if name != OURS and (ratio := paired_ratio(runs[OURS], figures)) is not None
    }
    medians = {name: median(figures) for name, figures in runs.items()}
    described = (WORKLOADS | MORE_ROWS)[workload]
    return Row(described.title, described.unit, runs, medians, ratios)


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
