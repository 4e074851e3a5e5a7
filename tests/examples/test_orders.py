"""examples/orders, which kills a node of its own cluster."""

import re
import subprocess
import sys

import pytest

from support.processes import clean_environment


@pytest.mark.slow
def test_reminders_limits_and_reports_hold_through_a_kill(root, tmp_path):
    run = subprocess.run(
        [sys.executable, root / "examples/orders/orders.py"],
        cwd=tmp_path,
        env=clean_environment(),
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert run.returncode == 0, run.stderr
    killed, reminded, imported, small_shop, reports = run.stdout.splitlines()
    assert killed.startswith("Killed node")
    assert reminded == "Reminded of the orders [3, 2]"
    assert imported == "Imported 101 products, at most 2 at once"
    assert int(small_shop.split()[-1]) <= 3
    assert re.fullmatch(r"Wrote [1-9]\d* reports", reports)
