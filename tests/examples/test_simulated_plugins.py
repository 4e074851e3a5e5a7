"""Each example plugin's own test passes, as its author would run it."""

import shutil
import subprocess
import sys

import pytest

from support.examples import EXAMPLES


@pytest.mark.slow
@pytest.mark.parametrize("example", ["ratelimit", "sortedset", "tallies"])
def test_an_example_passes_under_the_simulators_faults(example, tmp_path):
    folder = shutil.copytree(EXAMPLES / example, tmp_path / example)
    command = [sys.executable, "-m", "pytest", "-W", "error::UserWarning"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
