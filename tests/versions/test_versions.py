"""coterie works with the lowest libraries that setup.cfg allows, and with the newest servers."""

import configparser
import sys

import pytest

from support.environments import Environment, from_conda_forge, path_with, succeed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600)]

STORE = "tests/nodes/sockets/test_redis_store.py"
TOOLS = """
    eventlet fastapi flask-limiter flask-session flask-socketio freezegun gevent httpx pydantic
    sentry-sdk sqlmodel time-machine hypothesis pytest pytest-timeout pytest-xdist
"""


def lowest_requirements(root):
    setup = configparser.ConfigParser()
    setup.read(root / "setup.cfg")
    extras = setup["options.extras_require"]
    users = [extras[name] for name in extras if name not in ("test", "dev", "compare")]
    lines = list(
        filter(None, "\n".join([setup["options"]["install_requires"], *users]).split("\n"))
    )
    assert [line for line in lines if ">=" not in line] == [], "these have no lowest version"
    return [line.replace(">=", "==") for line in lines]


def test_the_adapters_and_the_redis_store_with_the_lowest_libraries(root, tmp_path):
    environment = Environment(tmp_path)
    environment.install("-e", ".", *lowest_requirements(root), *TOOLS.split())
    adapters = ["tests/adapters", "tests/contract/clients/contrib"]
    environment.run("pytest", "-m", "slow or not slow", "-k", "not slow or prefork", *adapters)
    environment.run("pytest", STORE, "-k", "model or pause or demoted or epoch")


@pytest.mark.parametrize("server", ["redis-server", "valkey-server"])
def test_the_redis_store_on_the_newest_server(server, tmp_path):
    """Those tests include Sentinel and Cluster."""
    programs = from_conda_forge(tmp_path / "server", server)
    # The tests start "redis-server". The package's other programs must not shadow the system's.
    (tmp_path / "redis-server").symlink_to(programs / server)
    tests = [STORE, "tests/nodes/sockets/test_cache_redis.py"]
    succeed(sys.executable, "-m", "pytest", *tests, PATH=path_with(tmp_path))
