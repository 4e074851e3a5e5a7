"""Draws a failing history as a timeline, in text or SVG, with the conflict marked.

At most `RECORDS_MAX` operations around the failing window are drawn. The rest are counted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple
from xml.sax.saxutils import escape

from .history import Record
from .linearizability import Model
from .window import Window

RECORDS_MAX = 60
WIDTH = 72
"""Columns of the time line in text."""

ROW, BAR, LEFT, TIME = 34, 20, 120, 880
"""SVG sizes in pixels: row height, bar height, label width, timeline width."""

Describe = Callable[[Record], str]


class Picture(NamedTuple):
    """The contents of a diagram. `records` are in invocation order."""

    title: str
    records: list[Record]
    marked: frozenset[tuple[str, int]]
    start: int
    end: int
    window: tuple[int, int]
    left_out: int
    describe: Describe


def picture(records: Sequence[Record], window: Window, model: Model) -> Picture:
    """Draw the window that `explain` found, with its surroundings."""
    marked = [*window.records]
    first = "the first operations contradict what a new object is" if window.from_initial else ""
    title = f"{window.culprit.key}: no order of a {model.name} explains what is marked"
    return _around(
        f"{title}; {first}" if first else title,
        records, marked, window.reaching, (window.start, window.end), model.describe,
    )  # fmt: skip


def picture_of(title: str, records: Sequence[Record], describe: Describe) -> Picture:
    """Draw the records of a violation."""
    ends = [record.until for record in records if record.until is not None]
    start = min(record.invoked for record in records)
    end = max([*ends, *(record.invoked for record in records)])
    return _around(title, records, list(records), [], (start, end), describe)


def _around(
    title: str,
    records: Sequence[Record],
    marked: list[Record],
    reaching: list[Record],
    window: tuple[int, int],
    describe: Describe,
) -> Picture:
    start, end = window
    names = {record.name for record in marked}
    near = [r for r in records if r.name not in names and _gap(r, start, end) <= end - start]
    near.sort(key=lambda record: _gap(record, start, end))
    wanted = list({record.name: record for record in [*marked, *reaching, *near]}.values())
    shown = sorted(wanted[:RECORDS_MAX], key=lambda record: (record.invoked, record.name))
    ends = [r.until for r in shown if r.until is not None and r.until <= 2 * end - start]
    return Picture(
        title,
        shown,
        frozenset(names),
        min([start, *(r.invoked for r in shown if r.invoked >= 2 * start - end)]),
        max([end, *ends]),
        window,
        len(records) - len(shown),
        describe,
    )


def _gap(record: Record, start: int, end: int) -> int:
    """The record's distance from the window."""
    until = record.until if record.until is not None else end
    return max(record.invoked - end, start - until, 0)


def in_text(drawn: Picture) -> str:
    """Render numbered spans with a legend."""
    lines = [drawn.title, ""]
    numbers = {record.name: number for number, record in enumerate(drawn.records, 1)}
    margin = max(len(record.process) for record in drawn.records) + 2
    for process, row in _rows(drawn.records):
        line = [" "] * (WIDTH + 2)
        for record in row:
            _span(line, drawn, record, numbers[record.name])
        lines.append(process.ljust(margin) + "".join(line).rstrip())
    low, high = (_column(drawn, time) for time in drawn.window)
    lines.append(" " * (margin + low) + "^" * (high - low + 1) + " cannot be explained")
    lines.append("")
    for record in drawn.records:
        mark = "*" if record.name in drawn.marked else " "
        times = f"{_ms(drawn, record.invoked)} … {_ms(drawn, record.until)}"
        text = f"{mark}{numbers[record.name]:>3}  {record.process.ljust(margin)}{times:>24}  "
        lines.append(text + drawn.describe(record))
    if drawn.left_out:
        lines.append(f"     and {drawn.left_out} further operations")
    return "\n".join(lines) + "\n"


def _rows(records: Sequence[Record]) -> list[tuple[str, list[Record]]]:
    """Pack each process's records into rows without overlap. Return (process, row) in order."""
    rows: list[tuple[str, list[Record]]] = []
    for record in sorted(records, key=lambda record: record.process):
        for process, row in rows:
            until = row[-1].until
            if process == record.process and until is not None and until <= record.invoked:
                row.append(record)
                break
        else:
            rows.append((record.process, [record]))
    return rows


def _span(line: list[str], drawn: Picture, record: Record, number: int) -> None:
    low = _column(drawn, record.invoked)
    high = _column(drawn, drawn.end if record.until is None else record.until)
    for column in range(low, high + 1):
        line[column] = "=" if record.name in drawn.marked else "-"
    line[low] = "["
    line[high] = "]" if record.until is not None else "~"
    digits = str(number)
    at = max(low + 1, (low + high - len(digits) + 1) // 2) if high > low else low
    for place, digit in enumerate(digits[: len(line) - at]):
        line[at + place] = digit


def _column(drawn: Picture, time: int) -> int:
    length = max(drawn.end - drawn.start, 1)
    return min(max((time - drawn.start) * (WIDTH - 1) // length, 0), WIDTH - 1)


def _ms(drawn: Picture, time: int | None) -> str:
    """Format a time in nanoseconds as milliseconds since the diagram's start."""
    return "?" if time is None else f"{(time - drawn.start) / 1e6:.3f} ms"


def in_svg(drawn: Picture) -> str:
    """Render an SVG document with a tooltip on each bar."""
    rows = _rows(drawn.records)
    height = ROW * (len(rows) + 2)
    low, high = (_x(drawn, time) for time in drawn.window)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + TIME + 20}" height="{height}" '
        'font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="8" y="20" font-weight="bold">{escape(drawn.title)}</text>',
        f'<rect x="{low:.1f}" y="{ROW}" width="{max(high - low, 2):.1f}" '
        f'height="{ROW * len(rows)}" fill="#fde8e8"/>',
    ]
    for place, (process, row) in enumerate(rows, 1):
        y = ROW * place + (ROW - BAR) // 2
        parts.append(f'<text x="8" y="{y + 14}">{escape(process)}</text>')
        parts += [_bar(drawn, record, y) for record in row]
    foot = f"{_ms(drawn, drawn.end)} from left to right"
    if drawn.left_out:
        foot += f"; {drawn.left_out} further operations are not shown"
    parts.append(f'<text x="{LEFT}" y="{height - 12}" fill="#666">{escape(foot)}</text>')
    return "\n".join([*parts, "</svg>"]) + "\n"


def _bar(drawn: Picture, record: Record, y: int) -> str:
    left = _x(drawn, record.invoked)
    right = _x(drawn, drawn.end if record.until is None else record.until)
    width = max(right - left, 3)
    text = escape(drawn.describe(record))
    fits = text if len(text) * 6.5 < width else ""
    fill = "#e05252" if record.name in drawn.marked else "#9db8d9"
    edge = ' stroke="#666" stroke-dasharray="3 2"' if record.until is None else ""
    times = f"{_ms(drawn, record.invoked)} … {_ms(drawn, record.until)}"
    return (
        f"<g><title>{escape(record.process)}: {text} ({times})</title>"
        f'<rect x="{left:.1f}" y="{y}" width="{width:.1f}" height="{BAR}" rx="3" '
        f'fill="{fill}"{edge}/>'
        f'<text x="{left + 4:.1f}" y="{y + 14}">{fits}</text></g>'
    )


def _x(drawn: Picture, time: int) -> float:
    length = max(drawn.end - drawn.start, 1)
    return LEFT + min(max((time - drawn.start) / length, 0.0), 1.0) * TIME
