"""A released cluster's plugin stops on the upgraded nodes, and a client goes on without it."""

import contextlib

import pytest

import coterie
from coterie.protocols.versions import CLUSTER_VERSION

from support.mixed_nodes import Nodes
from support.processes import until
from support.releases import Installation

pytestmark = pytest.mark.slow

BUG = "Buckets.apply = lambda self, moment, take: Taken(True, 1 // take.amount)\n"

CLIENT = """
import asyncio, contextlib, coterie, sys
from coterie_ratelimit import Take

async def cycle(lock):
    for _ in range(70):
        async with lock:
            pass

async def main():
    async with coterie.AsyncClient(sys.argv[1], session_ttl=600) as c:
        with contextlib.suppress(coterie.Indeterminate):
            await c.call("ratelimit", Take("a", 0, 1.0, 1))
        # More operations than a session's window holds.
        await asyncio.gather(*(cycle(c.lock(str(n))) for n in range(500)))

asyncio.run(main())
"""

HOLDER = """
import asyncio, coterie, sys
from coterie_ratelimit import Take

async def main():
    async with coterie.AsyncClient(sys.argv[1], timeout=60) as c:
        await c.call("ratelimit", Take("a", 1, 1.0, 1))
        locks = [c.lock(str(n)) for n in range(1_100)]  # Their release takes two entries.
        await asyncio.gather(*(lock.acquire() for lock in locks))

asyncio.run(main())
"""


@pytest.mark.parametrize("release", ["cb93b509"])
def test_an_upgraded_cluster_goes_on_without_its_plugin(old_source, tmp_path):
    old = Installation(tmp_path / "old", old_source)
    faulty, bare = (
        Installation(tmp_path / name, plugins=old_source) for name in ("faulty", "bare")
    )
    (bare.directory / "examples-1.dist-info" / "entry_points.txt").unlink()
    with open(faulty.directory / "coterie_ratelimit.py", "a") as module:
        module.write(BUG)
    faulty.env["COTERIE_FINISH_UPGRADE"] = "yes"
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        nodes.start(0, old)
        until(lambda: nodes.cluster_versions() == {5}, "the old cluster", 90)
        old.run("-c", HOLDER, *nodes.endpoints)
        nodes.start(0, faulty)
        until(lambda: nodes.cluster_versions() == {CLUSTER_VERSION}, "the upgraded cluster", 90)
        faulty.run("-c", CLIENT, *nodes.endpoints)
        assert nodes.processes[0].poll() is None
        nodes.kill(0)
        nodes.start(0, bare)
        with coterie.Client(nodes.endpoints, timeout=90) as client:
            client.lock("any").locked()  # returns once the node has replayed its log
        faulty.run("-c", CLIENT, *nodes.endpoints)
