"""The channel layer on real nodes. Two layers with one prefix stand for two processes."""

import asyncio
import multiprocessing
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, MessageTooLarge

from coterie.clients.contrib.channels import ChannelLayer, named, process
from coterie.clients.contrib.channels.serializer import Serializer
from coterie.clients.queues.message import AsyncMessage

from support.processes import eventually, line, until, user_program

HELLO = {"type": "hello", "bytes": b"\xff", "list": [1, None, 2.5]}


@pytest.fixture
def layer(current_cluster, name):
    return lambda **options: ChannelLayer(current_cluster.endpoints, name, **options)


def run(test):
    asyncio.run(asyncio.wait_for(test(), 60))


async def drain(layer, channel):
    """The messages that are there now."""
    messages = []
    while True:
        try:
            messages.append(await asyncio.wait_for(layer.receive(channel), 0.2))
        except TimeoutError:
            return messages


async def processes_in(layer, group):
    return await layer._run(lambda: layer._process._topics.publish(f"group.{group}", b""))


def test_the_receive_after_a_cancelled_one_gets_its_message(layer, monkeypatch):
    ack = AsyncMessage.ack
    acking = threading.Event()
    cancelled = threading.Event()

    async def slow_ack(message):
        acking.set()
        await eventually(cancelled.is_set, "the cancellation")
        await ack(message)

    monkeypatch.setattr(AsyncMessage, "ack", slow_ack)

    @run
    async def _():
        worker = layer()
        for number in range(2):
            acking.clear()
            cancelled.clear()
            await worker.send("work", {"n": number})
            first = asyncio.ensure_future(worker.receive("work"))
            await eventually(acking.is_set, "the ack")
            first.cancel()
            second = asyncio.ensure_future(worker.receive("work"))
            await asyncio.wait([first])
            cancelled.set()
            assert await asyncio.wait_for(second, 5) == {"n": number}


@pytest.mark.parametrize("fate", ["stays", pytest.param("hangs", marks=pytest.mark.slow)])
def test_a_worker_that_has_stopped_receiving_keeps_no_message(layer, fate, monkeypatch):
    if fate == "hangs":
        monkeypatch.setattr(named, "HOLD_S", 60)
    else:
        monkeypatch.setattr(named, "VISIBILITY_S", 60)

    @run
    async def _():
        stopped, other = layer(), layer()
        assert await drain(stopped, "work") == []
        await other.send("work", HELLO)
        assert await asyncio.wait_for(other.receive("work"), 5) == HELLO


def test_messages_and_memberships_expire_and_leave_nothing(layer, client, name, monkeypatch):
    monkeypatch.setattr(process, "SWEEP_S", 0.05)

    @run
    async def _():
        web = layer(expiry=0.3, group_expiry=0.3)
        channels = [await web.new_channel(), "work"]
        for channel in channels:
            await web.group_add("g", channel)
            await web.send(channel, HELLO)
        await eventually(lambda: client.queue(f"{name}.channel.work").empty(), "the queue's expiry")
        await eventually(lambda: not web._mailboxes and not web._process._groups, "the sweep")
        count = async_to_sync(processes_in)
        await asyncio.to_thread(until, lambda: not count(web, "g"), "unsubscribing")
        await web.group_send("g", HELLO)
        assert await asyncio.gather(*(drain(web, channel) for channel in channels)) == [[], []]
        assert not web._mailboxes._receivers


def test_flush_reaches_every_process(layer):
    @run
    async def _():
        web, other = layer(), layer()
        channels = [await web.new_channel(), "work"]
        for channel in channels:
            await web.group_add("g", channel)
            await web.send(channel, HELLO)
        await other.flush()
        await eventually(lambda: not web._mailboxes, "the flush")
        await other.group_send("g", HELLO)
        assert await asyncio.gather(*(drain(web, channel) for channel in channels)) == [[], []]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_threads_and_forked_children_use_one_connection_each(layer):
    shared = layer(capacity=1_000)
    channel = async_to_sync(shared.new_channel)()
    async_to_sync(shared.group_add)("g", channel)

    def send(sender):
        for number in range(10):
            async_to_sync(shared.group_send)("g", {"sender": sender, "n": number})
        core = shared._channel.driver.core
        async_to_sync(shared.send)(channel, {"sender": sender, "client": core.client})

    child = multiprocessing.get_context("fork").Process(target=send, args=("child",))
    child.start()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(send, range(8)))
    child.join(30)
    assert child.exitcode == 0
    received = async_to_sync(drain)(shared, channel)
    for sender in ("child", *range(8)):
        assert [m.get("n") for m in received if m["sender"] == sender] == [*range(10), None]
    assert len({m["client"] for m in received if "client" in m}) == 2


def test_a_large_message_is_never_changed():
    serializer, floats = Serializer("msgpack"), [0.5] * 120_000
    message = HELLO | {"floats": floats}
    assert serializer.loads(serializer.dumps(message)) == message
    for without_json_form in ({1: floats}, {b"key": floats}, {"floats": floats, "x": {"\0": 1}}):
        with pytest.raises(MessageTooLarge):
            serializer.dumps(without_json_form)


MEMBER = """
from coterie.clients.contrib.channels import ChannelLayer
async def main():
    layer = ChannelLayer(prefix={name!r}, capacity=1)
    channel = await layer.new_channel()
    await layer.group_add("g", channel)
    print(channel, flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


@pytest.mark.slow
def test_a_killed_process_leaves_no_membership(cluster, layer, name):
    with user_program(cluster.endpoints, MEMBER.format(name=name)) as member:
        try:
            channel = line(member)
            assert async_to_sync(processes_in)(layer(), "g") == 1
        finally:
            member.kill()
    async_to_sync(layer().send)(channel, HELLO)
    until(lambda: async_to_sync(processes_in)(layer(), "g") == 0, "the membership's end")


@pytest.mark.slow
def test_only_the_first_call_waits_for_a_silent_process(cluster, layer, name):
    async def seconds(*calls):
        started = time.monotonic()
        for call in calls:
            await call
        return time.monotonic() - started

    async def check():
        sender = layer()
        member.send_signal(signal.SIGSTOP)
        assert await seconds(sender.send(channel, HELLO)) >= process.REPLY_S
        assert await seconds(*(sender.send(channel, HELLO) for _ in range(10))) < 2
        assert await seconds(sender.group_add("h", channel)) >= 4 * process.REPLY_S
        assert await seconds(*(sender.group_discard("h", channel) for _ in range(10))) < 2
        member.send_signal(signal.SIGCONT)
        await eventually(lambda: not sender._process._silent, "a reply")
        with pytest.raises(ChannelFull):
            await sender.send(channel, HELLO)

    with user_program(cluster.endpoints, MEMBER.format(name=name)) as member:
        try:
            channel = line(member)
            run(check)
        finally:
            member.kill()
