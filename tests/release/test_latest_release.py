"""Programs that use the latest release's documented names keep working."""

import sys

import pytest

from support.environments import succeed


@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_its_contract_tests_pass():
    succeed(sys.executable, ".ci/released", "contract", "--", "--durations=20")
