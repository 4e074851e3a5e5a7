"""Only a near cache with very many calls trades latency and hits for larger batches."""

import random

import pytest

from coterie.clients.core.cache.pacing import GATHER_CALLS, GATHER_S
from coterie.clients.core.cache.plugin import CacheClientPlugin, WriteRequest, near_read, node_read
from coterie.clients.core.core import Core
from coterie.clients.runtime.wire_codec import codec_for
from coterie.protocols.mesi.messages import Get, Set

NODES = ["tcp://n1"]


class Client:
    """No node responds, and its near cache has no room."""

    def __init__(self, readers, fetches=False):
        self.now = 100.0
        core = Core(NODES, codec_for([]), random.Random(1), timeout=5.0)
        self.plugin = CacheClientPlugin(core, lambda: self.now, NODES, random.Random(1), 5.0)
        self.plugin.open_lru("c", 1).writing["c", "taken"] = 1
        self.plugin._reads.homes.route = lambda *name: (NODES[0], Get(*name[:2], 1, False))
        for key in map(str, range(readers)):
            self.start(near_read(("c", key), False) if fetches else node_read("c", key, False))

    def start(self, *calls):
        for call in calls:
            self.plugin.submit(call, self.now)
        self.plugin.flush(self.now)
        return calls[0]

    def miss(self):
        return self.start(near_read(("c", "cold"), False, may_bypass=True))

    def write(self, keys, own=False):
        calls = [
            WriteRequest(operation=Set("c", key, b""), key=f"c/{key}", name=("c", key), own=own)
            for key in keys
        ]
        return self.start(*calls)

    def holds(self):
        """Whether it holds back writes, and a miss."""
        self.write("a")
        self.write("bcdefg")
        return bool(self.plugin._writes.pacer.held), not self.miss().sequence


def test_a_few_callers_do_not_wait_for_reads():
    assert Client(8).holds() == (False, False)
    assert Client(GATHER_CALLS).holds() == (True, True)


@pytest.mark.parametrize("fetches", [False, True])
def test_nobody_waits_for_stalled_reads(fetches):
    client = Client(GATHER_CALLS, fetches)
    client.now += GATHER_S
    assert client.holds() == (False, False)


def test_a_few_callers_cache_a_key_at_its_second_read():
    client = Client(8)
    assert [client.miss().name for _ in range(2)] == [None, ("c", "cold")]


def test_a_write_back_cache_owns_a_key_at_its_second_write():
    client = Client(GATHER_CALLS)
    numbers = [client.write("k", own=True).sent.operation.number for _ in range(2)]
    assert list(map(bool, numbers)) == [False, True]
