"""Keeps the site full, and checks what the cluster must still do for other programs."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence

from .....clients.errors import CoterieError, Full
from .....clients.sync import Client
from ..observed import WAIT_S
from ..stepwise.cluster import MIB, SiteCluster
from ..stepwise.operator import Operator
from .hoard import Hoard, draw_mix, is_for_memory
from .records import PLUGIN, Drop, Store

FREED_PARTS = (0.25, 0.75)

MEASURE_S = 2.0
"""The nodes have noticed a release after this time."""

LARGE_USER_LOCKS = 1_000


class Filling:
    """`probes` counts how often the small program was served, by how full the nodes were."""

    def __init__(
        self,
        cluster: SiteCluster,
        operator: Operator,
        hoard: Hoard,
        kinds: Sequence[str],
        seed: int,
    ) -> None:
        self.probes: Counter[str] = Counter()
        self._cluster = cluster
        self._operator = operator
        self._hoard = hoard
        self._kinds = kinds
        self._random = random.Random(f"{seed}/mixes")

    def fill(self) -> None:
        """Draw a mix, and add state until each of its kinds is refused.

        Each kind may take a part of the reserve. So the small program runs at the first refusal.
        """
        mix = draw_mix(self._random, self._kinds)
        largest = max(mix, key=mix.__getitem__)
        self._operator.note(f"a fill with {mix[largest]:.0%} {largest}")
        if self._hoard.fill(mix):
            self.serve_small_program("at a refusal")
        while mix:
            self._hoard.fill(mix)

    def free_part(self) -> None:
        self._free(self._random.uniform(*FREED_PARTS))

    def free_all(self) -> None:
        self._free(1.0)

    def serve_small_program(self, when: str) -> None:
        """It may be refused only while a node has used up its reserve."""
        freed = self._make_room("no service", _small_program, self._cluster.may_be_exhausted)
        self.probes["after a release" if freed else when] += 1

    def _free(self, part: float) -> None:
        self._operator.note(f"the release of {part:.0%}")
        kept = (1 - part) * self._hoard.batches
        while self._hoard.batches > kept:
            self._hoard.free_oldest()
        self._make_room("no room after a release", _large_program, lambda: True)

    def _make_room(
        self, failure: str, program: Callable[[Client], None], may_free: Callable[[], bool]
    ) -> bool:
        """Repeat a program until it succeeds. Returns whether lots had to be freed for it."""
        before = self._hoard.batches

        def attempt() -> str:
            try:
                with self._cluster.client(name="probe", timeout=WAIT_S) as client:
                    program(client)
            except CoterieError as error:
                is_refused = is_for_memory(error) or isinstance(error, Full)
                if is_refused and may_free() and self._hoard.free_oldest():
                    time.sleep(MEASURE_S)
                raise
            return ""

        self._operator.wait(failure, attempt)
        return self._hoard.batches < before


def _small_program(client: Client) -> None:
    """Each run adds state, and frees it again."""
    client.cache("probe").set("probe", b"probe")
    with client.lock("probe", timeout=WAIT_S):
        queue = client.queue("probe")
        queue.put(b"probe", timeout=WAIT_S)
        queue.get(timeout=WAIT_S).ack()
        queue.delete()
    client.cache("probe").delete("probe")


def _large_program(client: Client) -> None:
    """No reserve is for such calls, in group 0 or in a partition."""
    with client.transaction() as transaction:
        transaction.lock_all(f"probe/{number}" for number in range(LARGE_USER_LOCKS))
    client.call(PLUGIN, Store("probe", bytes(MIB // 2)))
    client.call(PLUGIN, Drop("probe"))
