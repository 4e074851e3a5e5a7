"""The set of routes: against those of the latest release, and in the OpenAPI document."""

import re

import pytest

from coterie.nodes.gateway.http.openapi import document
from coterie.nodes.gateway.http.operation_ids import OPERATION_IDS
from coterie.nodes.gateway.server import Gateway, GatewayOptions

from support.releases import FIXTURES, PREVIOUS

PARAMETER = re.compile(r"{\w+}")


@pytest.fixture(scope="module")
def described():
    return document(Gateway(GatewayOptions("n", ["tcp://127.0.0.1:1"]), dict)._routes, "1", False)


@pytest.fixture(scope="module")
def operations(described):
    paths = described["paths"]
    return {f"{method} {path}": paths[path][method] for path in paths for method in paths[path]}


def overlap(one, other):
    """Whether one request can match both routes. A parameter may contain slashes."""
    a, b = sorted((PARAMETER.split(one), PARAMETER.split(other)), key=len)
    if len(a) == 1:
        return bool(re.fullmatch(".+".join(map(re.escape, b)), a[0]))
    same_start = a[0].startswith(b[0]) or b[0].startswith(a[0])
    return same_start and (a[-1].endswith(b[-1]) or b[-1].endswith(a[-1]))


def test_no_new_route_captures_a_request_of_the_release(operations):
    surface = FIXTURES / PREVIOUS / "surface.txt"
    released = set(re.findall(r"^http (\w+ \S+)$", surface.read_text(), re.MULTILINE))

    def captured(route):
        return [old for old in released if overlap(route, old)]

    assert released <= set(operations)
    for route in set(operations) - released:
        assert not captured(route), route
    for route in ("post /queue/{name}/settle", "get /queue/all", "put /cache/{name}/{key}/incr"):
        assert captured(route)


def test_each_operation_has_its_own_id(operations):
    ids = {operation["operationId"] for operation in operations.values()}
    assert len(ids) == len(operations) == len(OPERATION_IDS)


def test_a_body_is_required_if_it_has_a_required_field(operations):
    bodies = {
        route: one["requestBody"] for route, one in operations.items() if "requestBody" in one
    }
    assert {route.split()[1] for route, body in bodies.items() if not body["required"]} == {
        "/session", "/transaction", "/lock/{name}", "/queue/{name}/receive", "/api/queue/settle",
        "/api/queue/configure", "/api/queue/schedule", "/plugin/{name}/{message}",
    }  # fmt: skip


def test_numbers_have_64_bits(described):
    fields = described["components"]["schemas"]["Received"]["properties"]
    assert (fields["token"]["format"], fields["enqueued_at"]["format"]) == ("int64", "double")
