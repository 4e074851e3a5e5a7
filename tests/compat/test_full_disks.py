"""Today's code takes over from a release whose cluster has a full disk.

The nodes are observed only through the client and `/health`, and by the names of their body files.
"""

import contextlib
import itertools
import subprocess
import threading

import pytest

import coterie
from coterie.protocols.queue.messages import QueueSettings

from support import full_disks
from support.full_disks import BACKLOG, CONSUMED, KEPT, LATE, WAIT_S
from support.mixed_nodes import Nodes
from support.processes import until
from support.releases import FIXTURES, FULL_DISKS_SINCE, PREVIOUS, RELEASES, Installation

pytestmark = pytest.mark.slow

OUTAGE_ERRORS = (
    coterie.Unavailable,
    coterie.Indeterminate,
    coterie.Timeout,
    coterie.Empty,
    coterie.StaleLease,
)

FULL, SURVIVOR, DEAD = range(3)
"""The nodes of the fixture `purge`. The first is also the full one in `full_disk`."""


@pytest.fixture(params=[one for one in RELEASES if RELEASES[one] >= FULL_DISKS_SINCE])
def release(request):
    return request.param


@pytest.fixture
def nodes(tmp_path):
    with contextlib.closing(Nodes(tmp_path, 3)) as nodes:
        yield nodes


@pytest.fixture
def today(release, tmp_path):
    installation = Installation(tmp_path / "today")
    installation.env |= full_disks.SETTINGS | {"COTERIE_FINISH_UPGRADE": "yes"}
    installation.rewind_clock(release)
    return installation


def extract(release, name, directory):
    archive = FIXTURES / release / f"{name}.tar.xz"
    subprocess.run(["tar", "-xmf", archive, "-C", directory], check=True)


def body_files(nodes):
    return [full_disks.body_files(nodes.directory / f"node{n}") for n in range(3)]


def wait_until_healed(nodes):
    def have_same_files():
        first, second, third = body_files(nodes)
        return first == second == third

    until(nodes.are_healthy, "all nodes are healthy", WAIT_S)
    until(have_same_files, "all nodes have the same body files", WAIT_S)


def check_queues(client, rest_of_backlog):
    for name in (*KEPT, *LATE):
        full_disks.consume(client, name)
    full_disks.consume(client, BACKLOG, rest_of_backlog)
    for name in full_disks.COUNTS:
        full_disks.assert_empty(client, name)


def test_a_node_that_was_stopped_while_full_heals_on_a_roomy_disk(release, today, nodes):
    extract(release, "full_disk", nodes.directory)
    for n in range(3):
        nodes.start(n, today)
    wait_until_healed(nodes)
    nodes.kill(1)  # so that every commit needs the node that was full
    with coterie.Client(nodes.endpoints, timeout=WAIT_S) as client:
        check_queues(client, slice(CONSUMED.stop, None))


@pytest.mark.parametrize("release", ["c851c739", "635a6bf4"])
def test_a_cluster_rises_while_a_disk_is_still_full(release, today, nodes):
    with full_disks.SmallDisk(nodes.directory / f"node{FULL}") as disk:
        extract(release, "full_disk", nodes.directory)
        for name in ("boot", "log/lock"):  # The fixture leaves them out.
            (disk.path / name).write_text("0")
        disk.fill()
        for n in range(3):
            nodes.start(n, today)
        with coterie.Client(nodes.endpoints, timeout=WAIT_S) as client:
            until(lambda: disk.keep_full(nodes, FULL), "the full node runs", WAIT_S)
            full_disks.consume(client, BACKLOG, slice(CONSUMED.stop, 300))
            disk.remove_filler()
            wait_until_healed(nodes)
            nodes.kill(1)  # so that every commit needs the node that was full
            check_queues(client, slice(300, None))


@pytest.mark.parametrize("release", ["c851c739"])  # no other release purges on a full disk
@pytest.mark.parametrize(
    "first",
    [(FULL, SURVIVOR, DEAD), (FULL, SURVIVOR), (FULL, DEAD)],
    ids=["all", "with the purge", "without the purge"],
)
def test_an_interrupted_purge_drops_all_messages_or_none(release, first, today, nodes):
    """Only the survivor's log has the purge, so the nodes that start first decide its fate."""
    extract(release, "purge", nodes.directory)
    files = body_files(nodes)
    assert (files[SURVIVOR] & files[DEAD]) - files[FULL], "the full node has deleted nothing"
    for n in first:
        nodes.start(n, today)
    with coterie.Client(nodes.endpoints, timeout=WAIT_S) as client:
        backlog = client.queue(BACKLOG)
        backlog.resume()  # once this commits, the purge is decided
        ready = backlog.stats()["ready"]
        assert ready in (0, full_disks.COUNTS[BACKLOG])
        for n in {FULL, SURVIVOR, DEAD}.difference(first):
            nodes.start(n, today)
        wait_until_healed(nodes)
        nodes.kill(SURVIVOR)
        check_queues(client, slice(ready))


class Load(threading.Thread):
    """Uses a lock, a cache and a queue, and records which writes were acknowledged."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self._client = client
        self._queue = client.queue("load")
        self._queue._impl._defaults = QueueSettings(visibility_us=5_000_000)  # as 0.8 declares it
        self._stopping = threading.Event()
        self._token = 0
        self._cached, self._put, self._received = {}, set(), set()
        self._rounds = 0
        self._errors = []

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *error):
        self._stopping.set()
        self.join()

    def run(self):
        for number in itertools.count():
            if self._stopping.is_set():
                return
            try:
                self._round(number)
            except Exception as error:
                self._errors.append(error)
            else:
                self._rounds += 1

    def _round(self, number):
        body = f"<load {number}>".encode().ljust(1000, b".")
        with self._client.lock("load", timeout=30) as grant:
            assert grant.token > self._token
            self._token = grant.token
        self._client.cache("load")[str(number)] = body
        self._cached[str(number)] = body
        self._queue.put(body)
        self._put.add(body)
        self._receive()

    def _receive(self):
        with self._queue.get(timeout=30) as message:
            self._received.add(message.body)

    def assert_works(self, meanwhile=lambda: None):
        """Wait for some more rounds. No call may have failed, except in a forgiven outage."""
        goal = self._rounds + 50

        def is_done():
            meanwhile()
            assert not self._errors
            return self._rounds >= goal

        until(is_done, "more rounds of calls", WAIT_S)

    def forgive_outage(self):
        """Wait for a round that succeeds, and forget the timeouts before it."""
        before = self._rounds
        until(lambda: self._rounds > before, "calls work again", WAIT_S)
        for error in self._errors.copy():
            if isinstance(error, OUTAGE_ERRORS):
                self._errors.remove(error)

    def assert_nothing_lost(self):
        assert not self._errors
        assert self._client.cache("load").get_many(self._cached) == self._cached
        while not self._put <= self._received:
            self._receive()


@pytest.mark.parametrize("release", [PREVIOUS])
@pytest.mark.parametrize("order", [(0, 1, 2), (1, 2, 0)], ids=["full first", "full last"])
def test_rolling_upgrade_goes_on_while_a_disk_is_full(release, old_source, order, tmp_path):
    old, new = Installation(tmp_path / "old", old_source), Installation(tmp_path / "new")
    for installation in (old, new):
        installation.env |= full_disks.SETTINGS
    with (
        full_disks.SmallDisk(tmp_path / f"node{FULL}") as disk,
        contextlib.closing(Nodes(tmp_path, 3)) as nodes,
        coterie.Client(nodes.endpoints, timeout=30, session_ttl=WAIT_S) as client,
    ):

        def is_full():
            return disk.keep_full(nodes, FULL)

        def has_only_that_fault():
            return is_full() and not nodes.problems(1) and not nodes.problems(2)

        for n in (2, 1, 0):
            nodes.start(n, old)
        until(nodes.are_healthy, "bootstrap", WAIT_S)
        full_disks.put_backlogs(client, tmp_path)
        with Load(client) as load:
            until(is_full, "a full disk")
            full_disks.put_late(client)
            load.assert_works(is_full)
            for step, n in enumerate(order):
                nodes.start(n, new)
                until(has_only_that_fault, f"node{n} after its upgrade", WAIT_S)
                if n != FULL:  # two of the three nodes could not write
                    load.forgive_outage()
                full_disks.consume(client, BACKLOG, slice(100 * step, 100 * (step + 1)))
                load.assert_works(is_full)
            until(is_full, "a full disk")
            disk.remove_filler()
            wait_until_healed(nodes)
            nodes.finish_upgrade()
            load.assert_works()
        nodes.kill(1)  # so that every commit needs the node that was full
        load.assert_nothing_lost()
        check_queues(client, slice(300, None))
