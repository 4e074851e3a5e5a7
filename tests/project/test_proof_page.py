"""docs/proof.md names every safeguard and every fault there is, and no other."""

from __future__ import annotations

import re
from pathlib import Path

from coterie.bench.verification.simulation.simulator import KINDS

from support.safeguards import SAFEGUARDS


def test_every_safeguard_and_fault_stands_there(root: Path) -> None:
    text = (root / "docs" / "proof.md").read_text(encoding="utf-8")
    _, faults, rules, *_ = text.split("\n## ")
    assert set(re.findall(r"^\| `(\w+)` \|", rules, re.MULTILINE)) == set(SAFEGUARDS)
    rows = re.findall(r"^\| \w+ \| (`.*) \|$", faults, re.MULTILINE)
    assert set(re.findall(r"`(\w+)`", " ".join(rows))) == set(KINDS)


def test_what_misses_a_safeguard_is_told(root: Path) -> None:
    text = (root / "docs" / "proof.md").read_text(encoding="utf-8")
    for name, safeguard in SAFEGUARDS.items():
        if safeguard.test:
            file, *_, test = safeguard.test.split("::")
            assert re.search(rf"^\| `{name}` \| .* \| `{file}::{test}` \|$", text, re.MULTILINE)
