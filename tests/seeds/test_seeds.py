"""The simulator finds no violation in 275 seeds, which together reach every rare path."""

import os
import sys

import pytest

from support.environments import succeed


@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_the_seeds_are_clean_and_reach_every_path():
    command = [sys.executable, "-Pm", "coterie", "simulate", "--seeds=1..275", "--require-paths"]
    succeed(*command, f"--processes={len(os.sched_getaffinity(0))}")
