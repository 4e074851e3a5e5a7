"""The quick tests and the client's pass on the newest Python, and on a free-threaded one."""

import pytest

from support.environments import Environment, from_conda_forge

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600)]

# Not the whole `dev` extra: some of its tools have no wheels for a new Python.
TOOLS = "freezegun"


@pytest.mark.parametrize("package", ["python=3.15", "python-freethreading=3.14"])
def test_another_python(package, tmp_path):
    environment = Environment(tmp_path, from_conda_forge(tmp_path / "python", package) / "python")
    environment.install("-e", ".[test]", *TOOLS.split())
    # Or an extension could turn the GIL back on.
    variables = {"PYTHON_GIL": 0} if "freethreading" in package else {}
    # Many builds lack CPython's own tests.
    command = ["pytest", "--ignore-glob=*/contrib", "--ignore-glob=*/test_cpython_*"]
    clients = ["tests/clients", "tests/contract/clients"]
    environment.run(*command, **variables)
    environment.run(*command, "tests/contract/clients", **variables)
    # The slow tests that depend most on the interpreter.
    environment.run(*command, "-m", "slow", "-k", "ctrl_c or test_forks", *clients, **variables)
