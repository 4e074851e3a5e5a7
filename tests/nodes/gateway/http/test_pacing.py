"""A flood of requests leaves the loop to the node, and to other requests."""

import asyncio
import io
from dataclasses import replace
from types import SimpleNamespace

import pytest
from multidict import CIMultiDict

from coterie.nodes.gateway import server
from coterie.nodes.gateway.http import pacing, uploads
from coterie.nodes.gateway.http.connections import Connection
from coterie.nodes.gateway.http.errors import HttpError
from coterie.nodes.gateway.http.routing import Response, Router
from coterie.nodes.memory.shares import MOST

MIB = 1 << 20
CHUNK = 32 << 10


class Site:
    """A gateway whose handlers log their path, take a whole slice, and wait for `finish`."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        self.log = []
        self.read_bytes = 0
        self.finish = asyncio.Event()
        self.resume = asyncio.Event()
        self.gateway = server.Gateway(server.GatewayOptions("n", ["tcp://127.0.0.1:1"]), dict)
        routes = [replace(route, handler=self._handle) for route in self.gateway._routes]
        self.gateway._router = Router(routes)
        monkeypatch.setattr(pacing, "monotonic", lambda: self.now)

    async def _handle(self, request):
        self.log.append(request.target.resource)
        self.now += pacing.SLICE_S
        await self.finish.wait()
        return Response(b"")

    def request(self, method, path, body=b"", *, chunked=False, stalls_at=None):
        """The sender stops after `stalls_at` bytes, until `resume`."""
        stream = io.BytesIO(body)

        async def read(size):
            if stream.tell() == stalls_at:
                await self.resume.wait()
            chunk = stream.read(min(size, CHUNK - stream.tell() % CHUNK))
            self.read_bytes += len(chunk)
            return chunk

        headers = CIMultiDict({"Host": "localhost", "Content-Type": "application/json"})
        request = SimpleNamespace(method=method, raw_path=path, headers=headers)
        request.protocol = Connection.__new__(Connection)
        request.can_read_body = bool(body)
        request.content_length = None if chunked else len(body)
        request.content = SimpleNamespace(
            read=read, read_nowait=stream.read, is_eof=lambda: stalls_at is None
        )
        return asyncio.ensure_future(self.gateway._dispatch(request))

    async def take_turns(self, count):
        for _ in range(count):
            await asyncio.sleep(0)
            self.log.append("turn")


def test_the_node_runs_between_slow_handlers_and_routes_take_turns(monkeypatch):
    site = Site(monkeypatch)

    async def run():
        site.finish.set()
        flood = [site.request("GET", "/metrics") for _ in range(100)]
        await asyncio.gather(*flood, site.request("GET", "/live"), site.take_turns(200))

    asyncio.run(run())
    assert "metrics metrics" not in " ".join(site.log)
    assert site.log[: site.log.index("live")].count("metrics") <= 2


def test_cancelled_requests_hold_up_nobody(monkeypatch):
    site = Site(monkeypatch)

    async def run():
        site.finish.set()
        *gone, last = [site.request("GET", "/metrics") for _ in range(3 * pacing.WOKEN_MAX)]
        for start in range(0, len(gone), pacing.WOKEN_MAX):
            await site.take_turns(1)
            for request in gone[start : start + pacing.WOKEN_MAX]:
                request.cancel()
        await site.take_turns(10)
        assert last.done()

    asyncio.run(run())


def test_large_bodies_wait_for_each_other_but_small_ones_do_not(monkeypatch):
    site = Site(monkeypatch)

    async def run():
        flood = [site.request("PUT", "/cache/c/k", bytes(MIB)) for _ in range(80)]
        small = site.request("POST", "/queue/q", b"job")
        await site.take_turns(100)
        assert site.log.count("cache") == pacing.BULK_IN_FLIGHT_BYTES // MIB
        assert "queue" in site.log
        waiting = len(flood) - MOST.http_uploads // MIB
        assert site.read_bytes == MOST.http_uploads + waiting * (pacing.BULK_BYTES + 1)
        with monkeypatch.context() as patch, pytest.raises(HttpError) as refused:
            patch.setattr(pacing, "BULK_WAIT_S", 0)
            await site.request("PUT", "/cache/c/k", bytes(MIB))
        assert refused.value.status == 429
        site.finish.set()
        await asyncio.gather(*flood, small)
        assert site.log.count("cache") == len(flood)

    asyncio.run(run())


def test_a_small_chunked_body_does_not_wait_for_room(monkeypatch):
    site = Site(monkeypatch)

    async def run():
        flood = [site.request("PUT", "/cache/c/k", bytes(MIB)) for _ in range(80)]
        small = site.request("POST", "/queue/q", b"job", chunked=True)
        await site.take_turns(100)
        assert "queue" in site.log
        site.finish.set()
        await asyncio.gather(*flood, small)

    asyncio.run(run())


@pytest.mark.parametrize("stalls_at", [0, CHUNK, MIB - CHUNK])
def test_stalled_uploads_hold_up_no_other(monkeypatch, stalls_at):
    site = Site(monkeypatch)
    monkeypatch.setattr(uploads, "PROMPT_S", 0)

    async def run():
        site.finish.set()
        body = bytes(MIB)
        slow = [site.request("PUT", "/cache/c/k", body, stalls_at=stalls_at) for _ in range(100)]
        await site.request("POST", "/queue/q", body)
        assert not any(request.done() for request in slow)
        site.resume.set()
        await asyncio.gather(*slow)

    asyncio.run(run())


@pytest.mark.parametrize("ending", ["resume", "disconnect", "timeout"])
def test_slow_uploads_are_bounded_and_give_their_room_back(monkeypatch, ending):
    site = Site(monkeypatch)
    monkeypatch.setattr(uploads, "PROMPT_S", 0)
    site.gateway._buffers.allowances.http_slow_uploads.set_limit(2 * MIB)
    monkeypatch.setattr(uploads, "BODY_S", 0.2 if ending == "timeout" else uploads.BODY_S)

    async def run():
        site.finish.set()
        for _ in range(2):
            site.resume.clear()
            *slow, extra = [
                site.request("PUT", "/cache/c/k", bytes(MIB), stalls_at=CHUNK) for _ in range(3)
            ]
            with pytest.raises(HttpError) as refused:
                await extra
            assert refused.value.status == 429
            assert not any(request.done() for request in slow)
            if ending == "resume":
                site.resume.set()
            for request in slow if ending == "disconnect" else ():
                request.cancel()
            results = await asyncio.gather(*slow, return_exceptions=True)
            statuses = {getattr(result, "status", None) for result in results}
            assert statuses == {{"resume": 200, "disconnect": None, "timeout": 408}[ending]}

    asyncio.run(run())


def test_long_polls_with_large_bodies_hold_up_no_upload(monkeypatch):
    site = Site(monkeypatch)
    site.gateway._buffers.allowances.http_uploads.set_limit(MIB)

    async def run():
        padded = b"{}".ljust(2 * CHUNK)
        polls = [site.request("POST", "/queue/q/receive", padded) for _ in range(200)]
        upload = site.request("PUT", "/cache/c/k", bytes(MIB))
        await site.take_turns(1_000)
        assert "cache" in site.log
        site.finish.set()
        await asyncio.gather(*polls, upload)

    asyncio.run(run())


def test_a_small_body_is_awaited_until_it_has_arrived(monkeypatch):
    site = Site(monkeypatch)

    async def run():
        site.finish.set()
        request = site.request("POST", "/queue/q", b"job", stalls_at=0)
        await site.take_turns(10)
        assert not request.done()
        site.resume.set()
        await request

    asyncio.run(run())


@pytest.mark.parametrize(("iteration_s", "batches"), [(0, [12]), (pacing.GATHER_S, [1] * 12)])
def test_calls_that_trickle_in_share_a_flush_for_a_limited_time(monkeypatch, iteration_s, batches):
    site, sent = Site(monkeypatch), []

    async def run():
        cluster = site.gateway._cluster
        driver = cluster.driver
        send = driver._send
        monkeypatch.setattr(driver, "_send", lambda: (sent.append(driver._batched), send()))
        for iteration in range(30):
            if iteration in range(0, 24, 2):
                cluster.forget_session(1)
            site.now += 2 * iteration_s
            await asyncio.sleep(0)
        found = [count for count in sent if count]
        await cluster.close()
        return found

    assert asyncio.run(run()) == batches
