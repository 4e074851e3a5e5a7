"""Which versions of redis-py can serve which kind of store.

The package accepts old versions, so that clients install beside other users of redis-py. Only a
node with the Redis store imports it, and refuses a version that is unsafe for that store.
"""

from __future__ import annotations

import functools
import inspect
import re
from importlib import import_module
from typing import Any, NamedTuple

import redis


class Requirement(NamedTuple):
    """The oldest version that is safe for a `feature`, and what older ones do wrong."""

    feature: str
    version: str
    reason: str

    def problem(self) -> str:
        """Return the cause and the next step, or "" if the installed version is safe."""
        if _numbers(redis.__version__) >= _numbers(self.version):
            return ""
        return (
            f"{self.feature} needs redis-py {self.version} or newer, and {redis.__version__} is "
            f"installed. Older versions {self.reason}. Run pip install 'redis>={self.version}'; "
            "if another package forbids that, give the nodes a virtual environment of their own"
        )


ANY_STORE = Requirement("the Redis store", "5.0.1", "lack calls that the store makes")
CLUSTER = Requirement(
    "Redis Cluster",
    "6.0",
    "resend a write that timed out, so one that took effect can be reported as refused",
)
TLS = Requirement(
    "TLS",
    "8.2",
    "load all certificates again for each connection, which stalls the node, "
    "and before 6.0 do not check the server's host name",
)


@functools.cache
def driver_options() -> dict[str, Any]:
    """Options without which newer versions read their package metadata for each connection."""
    cluster = import_module("redis.asyncio.cluster").RedisCluster
    if "driver_info" not in inspect.signature(cluster.__init__).parameters:
        return {}
    return {"driver_info": import_module("redis.driver_info").DriverInfo()}


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
