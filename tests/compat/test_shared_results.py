"""Processes of earlier releases share a cache of memoized results with today's."""

import pytest

from support.releases import Installation

pytestmark = pytest.mark.slow

PROGRAM = """
import dataclasses, functools, sys
import coterie

@dataclasses.dataclass
class Cart:
    @functools.cached_property
    def price(self):
        return 1

with coterie.Client(sys.argv[1]) as client:
    @client.cache(sys.argv[2]).memoize(ttl=600)
    def total(cart):
        print("computed", end=" ")
        return vars(cart).get("price", 1)

    for price in map(int, sys.argv[3:]):
        cart = Cart()
        if price != 1:
            cart.price = price
        print(total(cart), end=" ")
"""


@pytest.fixture
def call(cluster, name, old_source, tmp_path):
    old, new = Installation(tmp_path / "old", old_source), Installation(tmp_path / "new")

    def call(is_old, *prices):
        arguments = [",".join(cluster.endpoints), name, *prices]
        installation = old if is_old else new
        return installation.run("-W", "error::RuntimeWarning", "-c", PROGRAM, *arguments).strip()

    return call


@pytest.mark.parametrize("release", ["635a6bf4"])
def test_a_process_of_0_7_keeps_its_result(call):
    assert call(False, 8) == "computed 8"
    assert call(True, 8, 7) == "8 computed 7"
    assert call(False, 7, 8, 9, 10, 11) == "7 computed 8 computed 9 computed 10 computed 11"
    assert call(True, 7) == "7"
    assert call(False, 7, 11) == "7 11"
    assert call(True, 11) == "computed 11", "it never takes another's result for its own"


@pytest.mark.parametrize("release", ["d047d2ed"])
def test_a_process_of_0_6_keeps_its_result(call):
    assert call(False, 7, 8) == "computed 7 computed 8"
    assert call(True, 1) == "computed 1"
    assert call(False, 1, 7, 8, 9) == "1 7 8 computed 9"
    assert call(True, 1) == "1"
