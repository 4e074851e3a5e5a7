"""Programs that follow the latest release's manual keep working."""

import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_its_contract_tests_and_examples_pass(root):
    assert subprocess.call([sys.executable, root / ".ci/released", "--", "--durations=20"]) == 0
