"""Programs that follow the latest release's manual keep working."""

import sys

import pytest

from support.environments import succeed


@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_its_contract_tests_and_examples_pass():
    succeed(sys.executable, ".ci/released", "--", "--durations=20")
