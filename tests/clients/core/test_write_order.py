"""A write that its caller has given up never overwrites the client's later one."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from coterie.clients import plugin_calls
from coterie.clients.cache.requests import request_all
from coterie.clients.core.cache.plugin import CacheClientPlugin, WriteRequest
from coterie.clients.core.core import Call
from coterie.clients.core.partitions import write_order
from coterie.clients.core.sending.outbox import UNRESERVED
from coterie.clients.core.waits import Waits
from coterie.clients.errors import Indeterminate, Unavailable
from coterie.protocols.errors import STORE_FAULT, Code
from coterie.protocols.mesi.messages import Clear, Configure, Delete, Owned, Set, WriteBack, Written
from coterie.protocols.plugin import Failure, Query
from coterie.protocols.traits import READY

from support.client_harness import ENDPOINTS
from support.partition_harness import PartitionedCluster, TallyClient

STORE_DOWN = Failure(Code.BUSY, "the store is down", (STORE_FAULT,))


class Writer(TallyClient):
    """All keys are in partition 1. Frames with b"old" or a tally stay on their way while `slow`."""

    def __init__(self, near=False):
        super().__init__(PartitionedCluster(partitions=1), timeout=2.0)
        self.handler = self.core
        if near:
            self.handler = CacheClientPlugin(
                self.core, lambda: self.now, ENDPOINTS, random.Random(1), 2.0
            )
            self.core.add_plugin(self.handler, self.now)
            self.handler.open_lru("c", 10)
        self.add(1)
        self.slow = True
        self.delayed = []
        self.lose = self._delay

    def _delay(self, endpoint, frame):
        if self.slow and (b"old" in frame or b"\xcd\x03\xe7" in frame):  # 999
            self.delayed.append((endpoint, frame))
            return True
        return False

    def start(self, value, key="k", own=False):
        operation = Set("c", key, value) if value is not None else Delete("c", key)
        call = Call("mesi", operation, key=f"c/{key}")
        if self.handler is not self.core:
            call = WriteRequest(operation=operation, key=call.key, name=("c", key), own=own)
        self.handler.submit(call, self.now)
        return call

    def set(self, value, key="k"):
        call = self.start(value, key)
        self.exchange()
        return call

    def send(self, operation, key=None):
        call = Call("mesi", operation, key=key, group=1)
        self.submit(call)
        self.exchange()
        return call

    def cancel(self, call):
        self.handler.cancel(call, self.now)
        self.exchange()

    def leave_unanswered(self):
        self.add(1, 999, waits=True)

    def deliver_writes(self):
        for endpoint, frame in self.delayed:
            if b"old" in frame:
                self.arrive(endpoint, frame)

    def recover(self):
        self.slow = False
        self.pass_time(2.0)

    def stored(self, key="k", cache="c"):
        row = self.cluster.replicas[1].machines["mesi"].lookup((cache, key))
        return row and row.value


def time_out(writer, call):
    writer.pass_time(4.5)
    assert isinstance(call.result, Indeterminate)


@pytest.fixture(params=[False, True], ids=["far", "near"])
def writer(request):
    return Writer(near=request.param)


@pytest.fixture(params=[time_out, Writer.cancel])
def give_up(request):
    return request.param


def test_a_write_that_the_store_refused_is_not_retried_after_its_timeout(writer):
    """A home answers only one of two copies that meet, so the outcome stays unknown."""
    old = writer.set(b"old")
    writer.slow = False
    writer.cluster.refuse = lambda plugin, operation: STORE_DOWN if plugin == "mesi" else None
    while not old.completed:
        writer.pass_time(0.001)
    assert isinstance(old.result, Indeterminate)
    writer.cluster.refuse = lambda plugin, operation: None
    assert writer.set(b"new").result.done
    writer.recover()
    assert writer.stored() == b"new"


def test_a_write_with_an_unanswered_and_a_refused_copy_is_given_up():
    writer, given_up = Writer(), []
    writer.core.given_up_handlers.append(lambda group, name: given_up.append(name))
    old = writer.start(b"old")
    old.waits = True
    writer.exchange()
    writer.slow = False
    writer.cluster.refuse = lambda plugin, operation: Failure(Code.UNSUPPORTED, "too new")
    writer.pass_time(5)
    assert isinstance(old.result, Indeterminate) and given_up == [("c", "k")]


def test_a_late_copy_is_refused(writer, give_up):
    give_up(writer, writer.set(b"old"))
    assert writer.set(b"new").result.done
    writer.deliver_writes()
    writer.recover()
    assert writer.stored() == b"new"
    assert writer.core._partition_calls.count() == 0


@pytest.mark.parametrize("later", [None, b"new"])
def test_a_delete_outlasts_an_outage_and_keeps_its_place(writer, give_up, later):
    writer.slow = False
    assert writer.set(b"first", key="old").result.done
    writer.slow = True
    give_up(writer, writer.set(None, key="old"))
    writer.slow = False
    if later is not None:
        writer.set(later, key="old")
    writer.recover()
    writer.recover()
    assert writer.stored("old") == later
    assert writer.core._partition_calls.count() == 0


def test_a_later_write_of_the_key_waits_for_an_older_call(writer, give_up):
    writer.leave_unanswered()
    give_up(writer, writer.set(b"old"))
    new = writer.set(b"new")
    assert writer.set(b"1", key="other").result.done
    writer.deliver_writes()
    writer.recover()
    assert new.result.done
    assert writer.stored() == b"new"


def test_a_waiting_write_times_out_with_its_cause(writer):
    writer.leave_unanswered()
    writer.cancel(writer.set(b"old"))
    new = writer.set(b"new")
    writer.pass_time(4.5)
    assert isinstance(new.result, Unavailable)
    assert "an earlier write of its key" in str(new.result)
    writer.recover()
    assert writer.stored() is None


def test_a_later_write_waits_for_an_older_direct_write():
    writer = Writer()
    outbox = writer.core.direct.outbox
    outbox.reserve()
    writer.cancel(writer.set(b"old"))
    writer.set(b"new")
    writer.deliver_writes()
    outbox.reserved = UNRESERVED
    writer.recover()
    assert writer.stored() == b"new"


def test_a_clear_is_ordered_with_every_key():
    writer = Writer()
    writer.leave_unanswered()
    writer.cancel(writer.set(b"old"))
    writer.send(Clear("c"))
    writer.deliver_writes()
    writer.recover()
    assert writer.stored() is None

    writer.slow = True
    writer.leave_unanswered()
    writer.cancel(writer.send(Clear("old")))
    new = writer.send(Set("old", "k", b"new"), key="old/k")
    assert not new.copies
    writer.recover()
    assert writer.stored(cache="old") == b"new"


def test_other_caches_do_not_wait(monkeypatch):
    monkeypatch.setattr(write_order, "KEYS_MAX", 2)
    writer = Writer()
    writer.cancel(writer.send(Clear("old")))
    for key in "abc":
        writer.cancel(writer.send(Set("older", key, b""), key=f"older/{key}"))
    assert writer.set(b"new").completed
    assert writer.send(Clear("c")).completed
    assert writer.send(Configure("other", True, 0, 1)).copies


def test_waiting_writes_leave_the_window_to_others():
    writer = Writer()
    writer.leave_unanswered()
    writer.cancel(writer.set(b"old"))
    for _ in range(writer.core.window_sizes.most):
        writer.start(b"new")
    other = writer.set(b"1", key="other")
    writer.pass_time(0.5)
    assert other.completed


def test_a_write_that_is_cancelled_while_it_waits_completes():
    """The driver counts a call as in flight until then."""
    writer = Writer()
    writer.leave_unanswered()
    writer.cancel(writer.set(b"old"))
    waiting = writer.set(b"new")
    writer.cancel(waiting)
    assert waiting.completed


def test_a_cancelled_delete_is_retried_after_a_refusal(writer):
    writer.set(b"first")
    writer.cluster.refuse = lambda plugin, operation: STORE_DOWN if plugin == "mesi" else None
    writer.cancel(writer.set(None))
    writer.pass_time(0.5)
    writer.cluster.refuse = lambda plugin, operation: None
    writer.recover()
    assert writer.stored() is None


def test_too_many_keys_make_all_writes_wait(monkeypatch):
    monkeypatch.setattr(write_order, "KEYS_MAX", 2)
    writer = Writer()
    writer.leave_unanswered()
    for key in "abc":
        writer.cancel(writer.set(b"old", key))
    assert len(writer.core._routes.groups[1].given_up) == 1
    writer.set(b"new", "a")
    writer.deliver_writes()
    writer.recover()
    assert writer.stored("a") == b"new"


def test_too_many_caches_make_all_writes_wait(monkeypatch):
    monkeypatch.setattr(write_order, "KEYS_MAX", 2)
    writer = Writer()
    writer.leave_unanswered()
    for cache in "abc":
        writer.cancel(writer.send(Set(cache, "k", b"old"), key=f"{cache}/k"))
    assert len(writer.core._routes.groups[1].given_up) == 1
    assert not writer.set(b"new").completed


@pytest.mark.parametrize("removal", [Clear("c"), Delete("c", "k")], ids=["clear", "delete"])
@pytest.mark.parametrize("state", ["clean", "dirty", "flushed"])
def test_no_write_is_local_while_a_removal_is_retried(removal, state):
    """The removal would recall the line, and then delete the later value."""
    writer = Writer(near=True)
    cacher = writer.handler.cacher
    name = ("c", "k")
    grant = Owned(version=5, term=1, session=1)
    cacher.end_write(name, cacher.begin_write(name, writer.now), 1, grant, b"first", 0)
    assert cacher.lines.of(name).lines[name].owned
    writer.lose = lambda endpoint, frame: True
    call = writer.send(removal)
    if state != "clean":
        assert writer.start(b"earlier", own=True).completed
    if state == "flushed":
        cacher.dirty.release_all(keep=True)
        writer.exchange()
    writer.core.cancel(call, writer.now)
    writer.pass_time(0.1)
    for sent in list(writer.core._routes.groups[1].open.values()):
        if type(sent.operation) is WriteBack:
            result = grant if sent.operation.capacity else Written(True, 6)
            writer.core._partition_calls.finish(sent, result)
    assert not writer.start(b"new", own=True).completed


def test_a_write_back_does_not_wait():
    writer = Writer()
    writer.leave_unanswered()
    writer.cancel(writer.set(b"old"))
    writer.cluster.stuck = [1]
    assert writer.send(WriteBack("c", "k", b"dirty", 0, 1, 10, 1, 1), key="c/k").copies == 1


def test_a_cancelled_near_write_that_has_not_left_is_never_sent():
    writer = Writer(near=True)
    writer.slow = False
    paced = writer.start(b"old")
    waiting = writer.start(b"old", own=True)
    for call in (waiting, paced):
        writer.handler.cancel(call, writer.now)
        assert call.completed
    writer.recover()
    assert not any(b"old" in frame for _, frame in writer.sent)
    assert not writer.handler.cacher.writes
    assert type(writer.set(b"new").result) is Written


def test_a_cancelled_batch_cancels_the_write_that_it_awaits():
    def submit_all(calls):
        for call in calls:
            call.future = asyncio.get_running_loop().create_future()

    cancelled = []
    channel = SimpleNamespace(attach=lambda: None, submit_all=submit_all, cancel=cancelled.append)
    calls = [Call("mesi", Set("c", key, b"old")) for key in "ab"]
    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(request_all(channel, calls), 0.01))
    assert cancelled == calls


@pytest.mark.parametrize("is_direct", [False, True])
def test_a_write_carries_its_expiry_in_log_time(is_direct):
    writer = Writer()

    def not_after_us(expires_at):
        call = Call("mesi", Set("c", "k", b"new"), key="c/k", expires_at=expires_at)
        if is_direct:
            return writer.core.direct.prepare(call, call.operation, writer.now).not_after_us
        writer.submit(call)
        writer.exchange()
        return call.not_after_us

    usual, early = not_after_us(None), not_after_us(writer.now + 5)
    assert usual - early == pytest.approx(55e6, abs=1e5)
    assert early % 1_000 == usual % 1_000, "the term stamp"
    assert not_after_us(writer.now + 600) == usual


@pytest.mark.parametrize("arrives", [True, False], ids=["late", "lost"])
def test_cancelled_writes_keep_their_room_while_they_may_be_in_the_link(arrives):
    writer, value = Writer(), b"old" * 250_000
    for key in "abcdef":
        writer.cancel(writer.set(value, key))
    assert len(writer.delayed) == 3
    later = writer.set(bytes(100_000))
    assert not later.completed
    if arrives:
        writer.deliver_writes()
        writer.exchange()
    else:
        writer.pass_time(1)
    assert type(later.result) is Written


@pytest.mark.parametrize("is_replaced", [True, False], ids=["paused", "cut off"])
def test_a_write_behind_cancelled_ones_leaves_their_silent_leader(is_replaced):
    writer = Writer()
    silent, other = ENDPOINTS[1:]
    writer.cluster.kill(silent)
    for key in "abc":
        writer.cancel(writer.set(b"old" * 250_000, key))
    later = writer.set(bytes(100_000))
    writer.cluster.lead(1, other if is_replaced else silent)
    writer.pass_time(1)
    if is_replaced:
        assert type(later.result) is Written
    else:
        assert writer.core.needs.time_left_s(silent, writer.now) <= 2, "so a relay is tried"


class Ready(Query, frozen=True):
    linger_us: int = 0


class Caller(Writer):
    """The channel of `Client.call`. The cache's `Set` stands for a third party's operation."""

    def __init__(self):
        super().__init__()
        self.waits = Waits(self.core, lambda: self.now, pytest.fail)
        self.core.add_plugin(self.waits, self.now)
        plugins = {"mesi": SimpleNamespace(placement="partitioned")}
        self.driver = SimpleNamespace(third_party=plugins, state=id, now=lambda: self.now)

    def call(self, value, wait):
        """Return the suspended call. Closing it cancels it."""
        running = plugin_calls.call(self, "mesi", Set("c", "k", value), wait=wait)
        running.send(None)
        self.exchange()
        return running

    async def request(self, call, cancel=False):
        self.requested = call
        self.handler = self.core if type(call) is Call else self.waits
        self.handler.submit(call, self.now)
        call.future = asyncio.sleep(0)
        try:
            await call.future
        except BaseException:
            if cancel:
                self.cancel(call)
            raise


@pytest.fixture
def caller(monkeypatch):
    monkeypatch.setitem(READY, Set, lambda _: Ready())
    return Caller()


def assert_a_later_write_stays(caller):
    assert caller.send(Set("c", "k", b"new"), key="c/k").result.done
    caller.deliver_writes()
    caller.recover()
    assert caller.stored() == b"new"


@pytest.mark.parametrize("wait", [0, 30])
def test_a_cancelled_plugin_call_overwrites_no_later_write(caller, wait):
    caller.call(b"old", wait).close()
    assert_a_later_write_stays(caller)


def test_a_plugin_call_whose_wait_has_ended_overwrites_no_later_write(caller):
    running = caller.call(b"old", wait=0.1)
    caller.pass_time(4.5)
    assert isinstance(caller.requested.result, Indeterminate)
    assert_a_later_write_stays(caller)
    running.close()
