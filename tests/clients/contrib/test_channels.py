"""The channel layer on real nodes. Two layers with one prefix stand for two processes."""

import asyncio
import itertools
import json
import multiprocessing
import random
import re
import signal
import string
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, MessageTooLarge

import coterie
from coterie.clients.contrib.channels import ChannelLayer, named, process
from coterie.clients.contrib.channels.serializer import Serializer
from coterie.clients.queues.message import AsyncMessage

from support.processes import eventually, line, until, user_program

HELLO = {"type": "hello", "bytes": b"\xff", "list": [1, None, 2.5]}
MIB = 1 << 20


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


@pytest.mark.parametrize("kind", ["local", "remote", "named"])
def test_a_channel_keeps_order_and_has_a_capacity(layer, kind):
    @run
    async def _():
        options = {"capacity": 1, "channel_capacity": {re.compile("work"): 3}}
        owner = layer(**options)
        sender = owner if kind == "local" else layer(**options)
        channel = "work" if kind == "named" else await owner.new_channel("work")
        for number in range(3):
            await sender.send(channel, HELLO | {"n": number})
        with pytest.raises(ChannelFull):
            await sender.send(channel, HELLO)
        for number in range(3):
            assert await owner.receive(channel) == HELLO | {"n": number}
        await sender.send(channel, HELLO)


def test_a_group_has_channels_of_any_process_and_named_ones(layer):
    @run
    async def _():
        web, task = layer(), layer()
        channels = [await web.new_channel(), await web.new_channel("other"), "work"]
        for channel in channels * 2:
            await task.group_add("g", channel)
        await layer().group_send("g", HELLO)
        received = [await web.receive(channel) for channel in channels]
        assert received == [HELLO] * 3 and received[0] is not received[1]
        for channel in channels[1:]:
            await task.group_discard("g", channel)
        await web.group_send("g", {"type": "second"})
        left = await asyncio.gather(*(drain(web, channel) for channel in channels))
        assert left == [[{"type": "second"}], [], []]


def test_a_full_channel_does_not_stop_its_group(layer):
    @run
    async def _():
        web = layer(capacity=1)
        slow, fast = await web.new_channel(), await web.new_channel()
        for channel in (slow, fast, "work"):
            await web.group_add("g", channel)
        for number in range(3):
            await web.group_send("g", {"n": number})
            assert await web.receive(fast) == {"n": number}
        assert await drain(web, slow) == [{"n": 0}]


def test_workers_share_a_named_channel_and_cancelling_loses_nothing(layer):
    @run
    async def _():
        received = []

        patience = itertools.cycle((0.001, 0.003, 0.01, 0.1))

        async def work(worker):
            while len(received) < 30:
                receiving = asyncio.ensure_future(worker.receive("work"))
                await asyncio.wait([receiving], timeout=next(patience))
                if not receiving.cancel():
                    received.append(receiving.result()["n"])

        async def send():
            for number in range(30):
                await layer().send("work", {"n": number})

        await asyncio.gather(work(layer()), work(layer()), send())
        assert sorted(received) == list(range(30))


def test_a_senders_messages_keep_their_order_across_groups(layer):
    @run
    async def _():
        web, task = layer(), layer()
        channel = await web.new_channel()
        groups = [f"g{number}" for number in range(6)]
        for group in groups:
            await web.group_add(group, channel)
        # Sent together, they arrive as one backlog, as they do when the receiver is busy.
        sends = [task.group_send(groups[n // 3 % 6], {"n": n}) for n in range(90)]
        await asyncio.gather(*sends)
        await task.send(channel, {"n": 90})
        await task.group_send("g0", {"n": 91})
        await task.group_discard("g0", channel)
        assert [message["n"] for message in await drain(web, channel)] == list(range(92))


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


def test_cancelled_receives_keep_a_named_channels_order(layer):
    @run
    async def _():
        worker = layer()
        for number in range(60):
            await worker.send("work", {"n": number})
        received = []
        patience = itertools.cycle([0.0005] * 5 + [0.001, 0.002, 0.02])
        while len(received) < 60:
            receiving = asyncio.ensure_future(worker.receive("work"))
            await asyncio.wait([receiving], timeout=next(patience))
            if not receiving.cancel():
                received.append(receiving.result()["n"])
        assert received == list(range(60))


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


@pytest.mark.parametrize(
    "options",
    [
        {"hosts": ["redis://localhost"]},
        {"hosts": [{"sentinels": []}]},
        {"symmetric_encryption_keys": ["secret"]},
        {"serializer_format": "pickle"},
        {"capacity": 0},
        {"expiry": 0},
        {"prefix": "x" * 200},
    ],
)
def test_an_option_that_cannot_be_honoured_is_refused_by_name(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        ChannelLayer(**options)


def test_an_empty_prefix_works(current_cluster):
    @run
    async def _():
        web, sender = (ChannelLayer(current_cluster.endpoints, prefix="") for _ in range(2))
        channel = await web.new_channel()
        await web.group_add("g", channel)
        await sender.group_send("g", HELLO)
        assert await web.receive(channel) == HELLO


def test_hosts_formats_and_wrong_calls(cluster, name):
    @run
    async def _():
        address, port = cluster.endpoints[0].removeprefix("tcp://").split(":")
        options = {"serializer_format": "json", "random_prefix_length": 12}
        web = ChannelLayer([f"coterie://{address}:{port}/{name}"], **options)
        same = ChannelLayer([{"address": (address, port)}], f"{name}.asgi", **options)
        channel = await web.new_channel()
        await web.group_add("g", channel)
        await ChannelLayer([(address, port)], name, **options).group_send("g", {"type": "other"})
        await same.group_send("g", {"type": "same"})
        assert await drain(web, channel) == [{"type": "same"}]
        for error, call in (
            (TypeError, web.send("no spaces", {})),
            (TypeError, web.group_send("a!b", {})),
            (TypeError, web.send(channel, HELLO)),
            (MessageTooLarge, web.send(channel, {"text": "x" * (1 << 20)})),
            (AssertionError, same.receive(channel)),
        ):
            with pytest.raises(error):
                await call


def json_size(message):
    return len(json.dumps(message, ensure_ascii=False, separators=(",", ":")).encode())


def largest_message(content):
    """Exactly 1 MiB as JSON, and hard to compress."""
    source = random.Random(1)
    if content == "floats":
        value = [source.randrange(10_000, 100_000) / 10_000 for _ in range(149_000)]
    else:
        ranges = [(0x5D, 0x80), (0x23, 0x5C), (0x80, 0x800), (0x800, 0xD800), (0x10000, 0x110000)]
        picks = source.choices(ranges, [37, 57, 30, 14, 5], k=690_000)
        value = "".join(chr(source.randrange(*one)) for one in picks)
    message = {"value": value, "padding": ""}
    message["padding"] = "".join(source.choices(string.printable[:62], k=MIB - json_size(message)))
    assert json_size(message) == MIB
    return message


@pytest.mark.slow
@pytest.mark.parametrize("serializer_format", ["msgpack", "json"])
@pytest.mark.parametrize("content", ["floats", "text"])
def test_a_message_may_have_1_mib_as_json(layer, serializer_format, content):
    message = largest_message(content)

    @run
    async def _():
        web, task = (layer(serializer_format=serializer_format) for _ in range(2))
        channel = await web.new_channel()
        await web.group_add("g", channel)
        await task.group_send("g", message)
        for target in (channel, "work"):
            await task.send(target, message)
        for target in (channel, channel, "work"):
            assert await web.receive(target) == message
        with pytest.raises(MessageTooLarge):
            await task.send(channel, message | {"a": 1})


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


@pytest.mark.slow
def test_losing_a_node_raises_nothing_and_an_outage_takes_one_timeout(whole, layer):
    @run
    async def _():
        web, task = layer(), layer()
        channel = await web.new_channel()
        groups = [f"g{number}" for number in range(12)]
        for group in groups:
            await web.group_add(group, channel)

        def calls(sender):
            yield from (sender.group_send(group, HELLO) for group in groups)
            yield from (sender.send(channel, HELLO), sender.send("work", HELLO))
            yield from (sender.group_add("h", channel), sender.group_add("h", "work"))

        await asyncio.gather(*calls(task))
        whole.kill(0)
        await asyncio.gather(*calls(task))
        await drain(web, channel)
        await asyncio.gather(*(task.group_send(group, HELLO) for group in groups))
        assert await drain(web, channel) == [HELLO] * 12

        hasty = layer(timeout=2)
        await asyncio.gather(*calls(hasty))
        waiting = asyncio.ensure_future(hasty.receive("idle"))
        for node in (1, 2):
            whole.kill(node)
        started = time.monotonic()
        for error in await asyncio.gather(*calls(hasty), return_exceptions=True):
            assert isinstance(error, coterie.Unavailable | coterie.Indeterminate)
        assert time.monotonic() - started < 3.5
        for node in range(3):
            whole.restart(node)
        await layer(timeout=30).send("idle", HELLO)
        assert await waiting == HELLO
