"""Each safeguard has a scripted case that fails without it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from support.safeguards import SAFEGUARDS

pytestmark = pytest.mark.slow

PLUGINS = ("-pxdist", "-ptimeout", "-psupport.without_safeguards")
ASSERTED = re.compile(
    r'(failed on \w+ with ")?'  # Some fixtures check invariants.
    r"(assert|AssertionError|Failed: DID NOT RAISE|\S+\.(Stale|Violation))"
)
"""Any other exception may come from a patch that no longer fits the code."""


@pytest.fixture(scope="module")
def results(root, tmp_path_factory):
    """The JUnit report of one run of all the cases."""
    report = tmp_path_factory.mktemp("safeguards") / "report.xml"
    tests = sorted({f"tests/{safeguard.test}" for safeguard in SAFEGUARDS.values()})
    run = subprocess.run(
        [sys.executable, "-m", "pytest", *PLUGINS, "--tb=line", f"--junitxml={report}", *tests],
        cwd=root,
        env={**os.environ, "PYTHONPATH": "tests", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout + run.stderr
    return ElementTree.parse(report)


@pytest.mark.parametrize("name", SAFEGUARDS)
def test_a_scripted_case_fails_without_the_safeguard(name, results):
    failures = results.findall(f".//property[@value='{name}']/../../*[@message]")
    messages = [failure.get("message") for failure in failures]
    assert messages and all(ASSERTED.match(message) for message in messages), (
        f"pytest --without {name} tests/{SAFEGUARDS[name].test} gave {messages or 'no failure'}"
    )
