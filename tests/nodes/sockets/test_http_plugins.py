"""The HTTP route for plugins, on a real node with keys."""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.nodes.gateway.cluster import Cluster
from coterie.nodes.gateway.http import paths
from coterie.nodes.gateway.http.idempotency import IdempotencyCache
from coterie.nodes.gateway.http.routing import Request
from coterie.nodes.gateway.routes.plugins import PluginRoutes
from coterie.protocols.allowances import Allowance

from support.clusters import new_cluster
from support.examples import imported, install
from support.users import User

pytestmark = pytest.mark.slow

ODD = """
import msgspec
from coterie.protocols.plugin import *
from coterie.protocols.traits import declare

class Error(msgspec.Struct):
    data: bytes

class Echo(Query, frozen=True, tag=0):
    error: Error
    tags: list[str] = []

class Echoed(Result, frozen=True, tag=1):
    error: Error

@declare(key=lambda request: request.typo)
class Lost(Query, frozen=True, tag=2):
    pass

class Odd(Replicated):
    name, messages, placement = "tallies", (Echo, Echoed, Lost), "partitioned"

    def machine(self, group):
        return None

    def on_request(self, request):
        self.port.reply(request, [Echoed(one.error) for one in request.operations])
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    site = tmp_path_factory.mktemp("site")
    install("sortedset", "SortedSets", site)
    install("ratelimit", "RateLimit", site)
    (install("tallies", "Odd", site) / "coterie_tallies.py").write_text(ODD)
    with new_cluster(1, keys=True, partitions=2, env={"PYTHONPATH": str(site)}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def user(node):
    return User(node, "sortedset:*:write", "tallies:*:write", "ratelimit:*:write")


def post(user, path, body=None, **headers):
    return user.http("POST", f"/plugin/{path}", body, **headers)


def add(user, name, member="m"):
    return post(user, "sortedset/Add", {"name": name, "member": member, "score": 1})


def test_requests_and_results_are_objects(user):
    assert add(user, "a").json == {"type": "Ranked", "rank": 0, "score": 1}
    body = {"error": {"data": "aGk="}}
    echoed = {"type": "Echoed", **body}
    assert post(user, "tallies/Echo?key=k", body).json == echoed
    assert post(user, "tallies/Echo?all=true", body).json == [echoed] * 2


def test_the_users_rules_apply(node):
    narrow = User(node, "sortedset:own*:write")
    assert add(narrow, "own").status == 200
    assert add(narrow, "other").status == post(narrow, "sortedset/Count?all=true").status == 403


@pytest.mark.parametrize(
    ("path", "body", "status", "text"),
    [
        ("sortedset/Range", {}, 400, "name"),
        ("sortedset/Range", {"name": 1}, 400, "$.name"),
        ("sortedset/Range", {"name": "a", "strat": 1}, 400, "strat"),
        ("sortedset/Range", {"name": "a", "start": 1 << 70}, 400, "$.start"),
        ("sortedset/Range", {"name": "a", "start": -1}, 400, "start"),
        ("sortedset/Add", {"name": "", "member": "m", "score": 1}, 400, "name"),
        ("sortedset/Range", ["a"], 400, "object"),
        ("sortedset/Range?key=b", {"name": "a"}, 400, "without key="),
        ("sortedset/Range?wait=1", {"name": "a"}, 400, "cannot wait"),
        ("sortedset/Pop?wait=nan", {"name": "a"}, 400, "wait"),
        ("sortedset/Pop?all=true", {"name": "a"}, 400, "Query"),
        ("sortedset/Pop?wait=0.05", {"name": "empty"}, 408, ""),
        ("sortedset/Count", {}, 400, "pass key="),
        ("sortedset/Expire?key=a", {}, 404, "Add"),
        ("sortedset/Ranked?key=a", {}, 404, "Add"),
        ("ratelimit/Cancel", {"cancelled": 1}, 404, "Take"),
        ("session/EndSession", {"session": 1}, 404, "third-party"),
        ("tallies/Lost", {}, 500, "AttributeError"),
    ],
)
def test_a_refusal_names_its_cause(user, path, body, status, text):
    reply = post(user, path, body)
    assert reply.status == status and text in reply.json["message"], reply


def test_a_request_waits(user):
    with ThreadPoolExecutor() as pool:
        popped = pool.submit(post, user, "sortedset/Pop?wait=20", {"name": "w"})
        assert post(user, "sortedset/Peek?wait=0.2", {"name": "w"}).status == 408
        add(user, "w")
        assert popped.result().json["member"] == "m"


def test_an_idempotency_key_repeats_the_response_to_the_same_request(user):
    key = {"Idempotency-Key": "k"}
    add(user, "i", "x"), add(user, "i", "y")
    assert post(user, "sortedset/Range", {"name": "i"}, **key).json["type"] == "Members"
    take = {"key": "i", "amount": 1, "rate_per_s": 0.001, "burst": 1}
    for _ in range(2):
        assert post(user, "sortedset/Pop", {"name": "i"}, **key).json["member"] == "x"
        assert post(user, "ratelimit/Take", take, **key).json["allowed"]
    assert not post(user, "ratelimit/Take", take).json["allowed"]


def test_a_result_that_no_caller_received_is_undone(node, user):
    async def pop_twice(plugins):
        cluster = Cluster(node.endpoints, "test", user.key, plugins=plugins)
        routes = PluginRoutes(cluster, IdempotencyCache(Allowance()), plugins)
        target, body = paths.Target("plugin", "sortedset"), b'{"name": "u"}'
        try:
            for written in (False, True):
                request = Request("POST", target, {}, body, "Pop", query={"wait": "5"})
                (await routes.call(request)).confirm(written)
        finally:
            await cluster.close()

    add(user, "u")
    with imported("sortedset") as module:
        asyncio.run(pop_twice([module.SortedSets()]))
    assert post(user, "sortedset/Peek", {"name": "u"}).status == 408


def test_a_recorded_result_is_kept_for_a_repeat_by_the_same_user(node, user):
    async def pop(caller, plugins):
        cluster = Cluster(node.endpoints, "test", caller.key, plugins=plugins)
        routes = PluginRoutes(cluster, IdempotencyCache(Allowance()), plugins)
        target, key = paths.Target("plugin", "sortedset"), {"Idempotency-Key": "k"}
        try:
            response = await routes.call(Request("POST", target, key, b'{"name": "r"}', "Pop"))
            response.confirm(False)
            return json.loads(response.content)["member"]
        finally:
            await cluster.close()

    add(user, "r", "x"), add(user, "r", "y")
    callers = user, user, User(node, "sortedset:*:write")
    with imported("sortedset") as module:
        assert [asyncio.run(pop(one, [module.SortedSets()])) for one in callers] == ["x", "x", "y"]


def test_the_openapi_document_describes_the_route(user):
    reply = user.http("GET", "/openapi.json")
    listed, schemas = reply.json["paths"], reply.json["components"]["schemas"]
    assert "/plugin/{name}/{message}" in listed
    assert set(re.findall(r'#/components/schemas/([^"]+)', reply.body.decode())) <= set(schemas)
