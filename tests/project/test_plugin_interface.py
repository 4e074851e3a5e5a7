"""The plugin guide works as written, and the documented interface is enough for topics."""

import ast
import asyncio
import importlib
import importlib.util
import pickle
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coterie
from coterie.clients.core.plugin import Call, ClientPlugin, ClientPort
from coterie.clients.errors import result_of
from coterie.clients.plugin import Channel, Named, blocking
from coterie.clients.plugin_calls import key_for
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.plugin import Operation, Port, Query

from support.clusters import new_cluster
from support.examples import install
from support.ports import find_free
from support.processes import until

ROOT = Path(__file__).resolve().parents[2]
ROWS = re.findall(
    r"^\| `(coterie\.[\w.]+)` \| (.*)", (ROOT / "docs/plugin-api.md").read_text(), re.MULTILINE
)
PUBLIC = {(module, name) for module, names in ROWS for name in re.findall(r"`(\w+)`", names)}
PUBLIC |= {("coterie.clients.errors", name) for name in coterie._ERRORS}
BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/plugins.md").read_text(), re.DOTALL)

PATTERNS = (
    "protocols/topic/*.py",
    "clients/core/topics/*.py",
    "clients/topics.py",
    "examples/*/coterie_*.py",
)
FILES = [str(path.relative_to(ROOT)) for one in PATTERNS for path in sorted(ROOT.glob(one))]
PORTS = {"port": (Port, ClientPort), "core": (ClientPort,), "channel": (Channel,)}


def private_uses(source, package="coterie"):
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            if module.split(".")[0] == "coterie" and ".topic" not in module:
                found += [one.name for one in node.names if (module, one.name) not in PUBLIC]
        elif isinstance(node, ast.Import):
            found += [one.name for one in node.names if one.name.startswith("coterie.")]
        elif isinstance(node, ast.Attribute):
            kinds = PORTS.get(ast.unparse(node.value).removeprefix("self.").lstrip("_"), ())
            members = {name for kind in kinds for name in (*vars(kind), *kind.__annotations__)}
            if kinds and node.attr not in members - {"driver"}:
                found.append(node.attr)
    return found


def test_the_listed_names_exist():
    assert [
        name for module, name in PUBLIC if not hasattr(importlib.import_module(module), name)
    ] == []


@pytest.mark.parametrize("file", FILES)
def test_topics_and_examples_use_only_the_public_interface(file):
    package = ".".join(("coterie", *Path(file).parts[:-1]))
    assert private_uses((ROOT / file).read_text(), package) == []


def test_the_guide_uses_only_the_public_interface():
    assert private_uses("\n".join(BLOCKS)) == []


def test_a_private_use_is_detected():
    source = "from .clients.core.core import Core\nself._core.nodes, self._channel.driver"
    assert private_uses(source) == ["Core", "nodes", "driver"]


@pytest.mark.parametrize("kind", [Query, Operation])
def test_only_a_query_without_a_key_is_pointed_to_call_all(kind):
    with pytest.raises(coterie.CoterieError, match="pass key=") as raised:
        key_for("tallies", True, kind(), None)
    assert ("call_all()" in str(raised.value)) == (kind is Query)


NOTIFYING = """
from coterie.protocols.plugin import Notification

class Changed(Notification, frozen=True, tag=5):
    amount: int

class Stock(Stock):
    def apply(self, moment, operation):
        if isinstance(operation, Count):  # The first to count a name hears of each count.
            first = self.totals.setdefault("first/" + operation.name, moment.client)
            moment.notify(first, Changed(operation.amount))
        return super().apply(moment, operation)

Tallies.messages += (Changed,)
"""


def block(text):
    return next(one for one in BLOCKS if text in one)


@pytest.fixture(scope="module")
def guide(tmp_path_factory):
    directory = install("tallies", "Tallies", tmp_path_factory.mktemp("guide"))
    (directory / "coterie_tallies.py").write_text(BLOCKS[0] + block("WaitingPlugin") + NOTIFYING)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(directory))
        yield importlib.import_module("coterie_tallies")
    del sys.modules["coterie_tallies"]


@pytest.fixture(scope="module")
def nodes(guide):
    with new_cluster(
        3, env={"PYTHONPATH": str(Path(guide.__file__).parent)}, partitions=3, keys=True
    ) as cluster:
        yield cluster


@pytest.mark.slow
def test_the_guides_plugin_waits_and_notifies(guide, nodes, capsys):
    with nodes.client() as c, ThreadPoolExecutor() as pool:
        exec(block("c.notifications"), {**vars(guide), "c": c})  # noqa: S102  (our own page)
        assert capsys.readouterr().out == "Changed(amount=1)\n"
        kinds = (guide.Take, guide.Positive)
        take, positive = (pool.submit(c.call, "tallies", kind("seats"), wait=30) for kind in kinds)
        with pytest.raises(coterie.Timeout, match="nothing to take"):
            c.call("tallies", guide.Take("seats"), wait=0.1)
        c.call("tallies", guide.Count("seats", 2))
        assert take.result().total == 1 and positive.result().total in (1, 2)


@pytest.mark.slow
def test_notifications_are_bounded_and_end_with_the_client(guide, nodes):
    async def run():
        async with nodes.async_client() as c:
            few = await c.notifications("tallies", max_length=2)
            every = await c.notifications("tallies")
            for amount in range(5):
                await c.call("tallies", guide.Count("bounded", amount))
                assert (await every.get(timeout=5)).body == guide.Changed(amount)
            assert await few.get() == coterie.TopicMessage(guide.Changed(3), missed=True)
            reading = asyncio.ensure_future(anext(every, None))
            with pytest.raises(coterie.Empty, match="no message from 'tallies'"):
                await every.get(timeout=0.05)
        assert await reading is None

    asyncio.run(run())


class Doubled(Call):
    pass


class Doubler(ClientPlugin):
    plugin = "tallies"

    def submit(self, call, now):
        for done in (lambda _: None, lambda sent: self.port.complete(call, sent.result)):
            self.port.submit(Call(self.plugin, call.operation, key=call.key, done=done), now)


class AsyncTwice:
    def __init__(self, channel):
        self._channel = channel

    async def count(self, count):
        return await self._channel.request(Doubled("tallies", count, key=count.name))


class Twice(Named):
    def __init__(self, channel):
        self._impl = AsyncTwice(channel)

    count = blocking(AsyncTwice.count)


@pytest.mark.slow
def test_a_third_party_has_a_client_half(guide, nodes):
    with nodes.client() as c:
        twice = Twice(c.channel(Doubler))
        assert twice.count(guide.Count("twice")).total == 2
        copied_client, copy = pickle.loads(pickle.dumps((c, twice)))  # noqa: S301
        with copied_client:
            assert copy.count(guide.Count("twice")).total == 4


class Batcher(ClientPlugin):
    """It waits for a batch that never fills, and has no `close`."""

    plugin = "tallies"

    def submit(self, call, now):
        pass


def test_a_request_that_a_client_plugin_holds_ends_at_close(guide):
    async def run():
        client = coterie.AsyncClient(f"127.0.0.1:{find_free(1)[0]}")
        twice = AsyncTwice(client.channel(Batcher))
        pending = asyncio.create_task(twice.count(guide.Count("held")))
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(coterie.CoterieError, match="closed"):
            result_of(await asyncio.wait_for(pending, 5))
        with pytest.raises(coterie.CoterieError, match="closed"):
            await asyncio.wait_for(twice.count(guide.Count("late")), 5)

    asyncio.run(run())


@pytest.mark.slow
def test_notifications_come_from_a_restarted_leader(guide, nodes):
    with nodes.client() as c, nodes.client() as other, c.notifications("tallies") as received:
        c.call("tallies", guide.Count("restart"))
        received.get(timeout=5)
        for index in range(3):
            nodes.kill(index)
        for index in range(3):
            nodes.restart(index)
        nodes.leader(partition_of("restart", 3))

        def is_notified():
            other.call("tallies", guide.Count("restart"))
            try:
                return received.get(timeout=0.2)
            except coterie.Empty:
                return False

        until(is_notified, "a notification arrives")
