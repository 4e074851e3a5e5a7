"""A flood of requests leaves the loop to the node, and to other requests."""

import asyncio
from types import SimpleNamespace

import pytest
from multidict import CIMultiDict

from coterie.nodes.gateway import pacing, server
from coterie.nodes.gateway.errors import HttpError
from coterie.nodes.gateway.routing import Response

MIB = 1 << 20


class Site:
    """A gateway whose handlers log their path, take a whole slice, and wait for `finish`."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        self.log = []
        self.read_bytes = 0
        self.finish = asyncio.Event()
        self.gateway = server.Gateway(server.GatewayOptions("n", ["tcp://127.0.0.1:1"]), dict)
        for routes in self.gateway._by_resource.values():
            routes[:] = [route._replace(handler=self._handle) for route in routes]
        monkeypatch.setattr(pacing, "monotonic", lambda: self.now)
        monkeypatch.setattr(server, "_body", self._body)

    async def _body(self, request, route):
        self.read_bytes += len(request.body)
        return request.body

    async def _handle(self, request):
        self.log.append(request.target.resource)
        self.now += pacing.SLICE_S
        await self.finish.wait()
        return Response(b"")

    def request(self, method, path, body=b""):
        headers = CIMultiDict(Host="localhost")
        request = SimpleNamespace(method=method, raw_path=path, headers=headers, body=body)
        request.can_read_body = bool(body)
        request.content_length = len(body)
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
        assert site.read_bytes == pacing.BULK_HELD_BYTES + len(b"job")
        with monkeypatch.context() as patch, pytest.raises(HttpError) as refused:
            patch.setattr(pacing, "BULK_WAIT_S", 0)
            await site.request("PUT", "/cache/c/k", bytes(MIB))
        assert refused.value.status == 429
        site.finish.set()
        await asyncio.gather(*flood, small)
        assert site.log.count("cache") == len(flood)

    asyncio.run(run())
