"""Draws coterie's speed relative to each rival, as bars on a log scale.

The colours suit light and dark backgrounds alike, because an image cannot know which it is on.
"""

from html import escape
from math import ceil, floor, log10
from statistics import median

from results import Results, Row, number

GROUPS = {
    "rabbitmq": "three nodes",
    "etcd": "three members",
    "redis": "one server, no replica",
}
WIDTH = 720
LABELS_END = 250
AXIS_START = 295
AXIS_END = 675
TOP = 62
ROW_HEIGHT = 17
GREY = "#787878"
FASTER = "#2f81d6"
SLOWER = "#d4690f"


def speeds(row: Row, rival: str) -> list[float]:
    """Above 1 if coterie is faster, also in a row that measures a time."""
    return [ratio if row.unit == "per second" else 1 / ratio for ratio in row.ratios(rival)]


def text(x: float, y: float, content: str, anchor: str, more: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}"{more}>{escape(content)}</text>'


def chart(results: Results) -> str:
    rows = results.rows().values()
    groups = {
        rival: sorted(
            ((speeds(row, rival), row.title) for row in rows if rival in row.runs),
            key=lambda bar: median(bar[0]),
            reverse=True,
        )
        for rival in GROUPS
    }
    exponents = [log10(ratio) for bars in groups.values() for runs, _ in bars for ratio in runs]
    lowest = min(-1.0, *exponents)
    highest = max(1.0, *exponents)

    def x_of(ratio: float) -> float:
        return AXIS_START + (AXIS_END - AXIS_START) * (log10(ratio) - lowest) / (highest - lowest)

    even = x_of(1)
    bold = ' font-weight="bold"'
    parts = [
        text(
            WIDTH / 2,
            16,
            "coterie's speed divided by the rival's (median and range, log scale)",
            "middle",
            bold,
        ),
        text(even - 10, 38, "← coterie is slower", "end", f' fill="{SLOWER}"'),
        text(even + 10, 38, "coterie is faster →", "start", f' fill="{FASTER}"'),
    ]
    y = TOP - 8
    for rival, bars in groups.items():
        y += ROW_HEIGHT + 6
        parts.append(text(LABELS_END, y, f"{results.title(rival)}, {GROUPS[rival]}", "end", bold))
        for runs, title in bars:
            y += ROW_HEIGHT
            ratio = median(runs)
            end, left, right = x_of(ratio), x_of(min(runs)), x_of(max(runs))
            parts.append(text(LABELS_END, y, title, "end"))
            parts.append(
                f'<rect x="{min(even, end):.1f}" y="{y - 10}" width="{abs(end - even):.1f}" '
                f'height="12" fill="{FASTER if ratio >= 1 else SLOWER}"/>'
            )
            parts.append(
                f'<path d="M{left:.1f} {y - 4}H{right:.1f}" stroke="{GREY}" stroke-width="2"/>'
            )
            if ratio >= 1:
                parts.append(text(right + 5, y, number(ratio), "start"))
            else:
                parts.append(text(left - 5, y, number(ratio), "end"))
    grid = []
    for exponent in range(ceil(lowest), floor(highest) + 1):
        x = x_of(10**exponent)
        opacity = 0.25 if exponent else 1
        grid.append(text(x, TOP - 4, f"{10**exponent:g}", "middle"))
        grid.append(f'<path d="M{x:.1f} {TOP}V{y + 8}" stroke="{GREY}" opacity="{opacity}"/>')
    height = y + 14
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="12" fill="{GREY}">'
    )
    return "\n".join([head, *grid, *parts, "</svg>"]) + "\n"
