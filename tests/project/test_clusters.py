"""The tests' clusters have the default timing, and a failure shows their logs."""

import os
import subprocess
import sys

import pytest

from support.clusters import TIMING, new_cluster

HANGS = """
import signal
from support.clusters import new_cluster

def test_hangs():
    with new_cluster(1):
        assert signal.alarm(1) > 0, "no timeout is set"
        signal.pause()
"""


@pytest.mark.parametrize("variable", TIMING)
def test_the_factory_refuses_other_timing(variable):
    with pytest.raises(AssertionError, match=variable):
        new_cluster(env={variable: "1000"})


@pytest.mark.slow
def test_a_hung_test_fails_with_the_logs_of_its_closed_cluster(root, tmp_path):
    test = tmp_path / "test_hangs.py"
    test.write_text(HANGS)
    path = os.pathsep.join(filter(None, ["tests", os.environ.get("PYTHONPATH")]))
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-c", "setup.cfg", "-p", "conftest", "--noconftest", test],
        cwd=root,
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
    )
    assert "Failed: Timeout" in run.stdout, run.stdout + run.stderr
    assert "leader" in run.stdout.partition("node1.log")[2]
