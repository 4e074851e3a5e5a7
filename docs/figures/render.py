"""Puts the results of `measure.py` into the manual and the README, and draws the chart.

It replaces what stands between `<!-- figures: NAME -->` and `<!-- end -->`, and no other text.
"""

import json
import re
from pathlib import Path

import benchmarks
import click
import sizing
from chart import chart
from measure import RESULTS, ROOT, SETS, rounds_of
from results import Results

PAGES = ("README.md", "docs/benchmarks.md", "docs/sizing.md")
CHART = "docs/comparison.svg"
PARTS = {**benchmarks.PARTS, **sizing.PARTS}
MARKED = re.compile(r"(<!-- figures: (\w+) -->\s*).*?(\s*<!-- end -->)", re.DOTALL)


def rendered(path: Path) -> dict[str, str]:
    """The new text of each file, by its path in the repository."""
    stored = json.loads(path.read_text()) if path.exists() else {"sets": {}}
    if missing := [name for name in SETS if rounds_of(stored, name) < SETS[name].rounds]:
        raise click.ClickException(f"{path} lacks {' '.join(missing)}; run measure.py")
    results = Results(**stored)

    def part(marked: re.Match[str]) -> str:
        return marked[1] + PARTS[marked[2]](results) + marked[3]

    pages = {page: MARKED.sub(part, (ROOT / page).read_text(encoding="utf-8")) for page in PAGES}
    return {**pages, CHART: chart(results)}


@click.command(help=__doc__)
def main() -> None:
    for file, text in rendered(RESULTS).items():
        (ROOT / file).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
