"""The simulator finds no violation in 275 seeds, which together reach every rare path."""

import os
import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_the_seeds_are_clean_and_reach_every_path():
    command = [sys.executable, "-Pm", "coterie", "simulate", "--seeds=1..275", "--require-paths"]
    assert subprocess.call([*command, f"--processes={len(os.sched_getaffinity(0))}"]) == 0
