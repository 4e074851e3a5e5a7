"""The channel layer on real nodes. Two layers with one prefix stand for two processes."""

import asyncio
import itertools
import json
import random
import re
import string
import time

import pytest
from channels.exceptions import ChannelFull, MessageTooLarge

import coterie
from coterie.clients.contrib.channels import ChannelLayer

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


@pytest.mark.parametrize(
    ("first", "second", "text"),
    [("/shop", "/blog", "different namespaces"), ("?keys=a", "?keys=b", "two values")],
)
def test_hosts_that_disagree_are_refused(first, second, text):
    with pytest.raises(ValueError, match=text):
        ChannelLayer(
            [f"coterie://127.0.0.1:1{first}", {"address": f"coterie://127.0.0.1:2{second}"}]
        )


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
