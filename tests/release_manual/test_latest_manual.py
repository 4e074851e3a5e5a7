"""The examples and the runbook of the latest release's manual keep working."""

import sys

import pytest

from support.environments import succeed


@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_its_examples_and_runbook_pass():
    succeed(sys.executable, ".ci/released", "--", "--deselect=tests/contract", "--durations=20")
