"""A `get` that hardly waits still finds a ready message when commits are slow."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie

from support.clusters import new_cluster
from support.releases import Installation

pytestmark = pytest.mark.slow

TIMEOUTS = (0, 0.01, 0.1, 0.3, 0.5)

SLOW_SYNC = """
import os, time
def slowly(sync):
    return lambda file: (os.path.exists({flag!r}) and time.sleep(0.4), sync(file))[1]
os.fsync = slowly(os.fsync)
os.fdatasync = slowly(os.fdatasync)
"""


def test_short_gets_drain_their_queues_on_slow_disks(tmp_path):
    flag = tmp_path / "slow"
    installation = Installation(tmp_path / "slow_sync")
    installation.customize(SLOW_SYNC.format(flag=str(flag)))
    with new_cluster(env=installation.env, partitions=3) as cluster:
        with cluster.client() as producer:
            for timeout in TIMEOUTS:
                producer.queue(f"q{timeout}").put_many([b"a", b"b", b"c"])
            producer.queue("iterated").put(b"a")
        flag.touch()
        with cluster.client() as client, ThreadPoolExecutor(len(TIMEOUTS)) as pool:

            def drain(timeout):
                queue = client.queue(f"q{timeout}")
                bodies = [queue.get(timeout=timeout).body for _ in range(3)]
                with pytest.raises(coterie.Empty):
                    queue.get(timeout=timeout)
                return bodies

            assert list(pool.map(drain, TIMEOUTS)) == [[b"a", b"b", b"c"]] * len(TIMEOUTS)
            (message,) = client.queue("iterated").messages().get_many(1, timeout=0.01)
            assert message.body == b"a"
        flag.unlink()
