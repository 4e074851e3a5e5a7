"""Sliced listings equal a plain sort, and viewers share one reading."""

import asyncio

import pytest

from coterie.nodes.gateway.dashboard.listing import Listing, Pages, Shared, select
from coterie.protocols.users.rules import NODE

NAMES = [f"N{number * 7919 % 9001}" for number in range(9001)]


@pytest.mark.parametrize("offset", [0, 2_000, 4_321, 8_990, 2**63 - 1])
@pytest.mark.parametrize("order", ["asc", "desc"])
@pytest.mark.parametrize("value", [None, len])
def test_a_page_is_a_slice_of_the_sorted_names(offset, order, value):
    expected = sorted(sorted(NAMES), key=value, reverse=order == "desc")[offset : offset + 50]
    found = asyncio.run(select(NAMES, value, Listing("n", order, offset), NODE, "lock"))
    assert found == (expected, len(NAMES))


@pytest.mark.parametrize("search", [" caf\u00e9\t", "CAFE\u0301"])
def test_a_search_ignores_case_outer_spaces_and_the_encoding_of_accents(search):
    names = ["cafe\u0301", "caf\u00e9"]
    found = asyncio.run(select([*names, "cafe"], None, Listing(search), NODE, "lock"))
    assert found == (names, 2)


def test_a_reading_is_shared_until_it_expires():
    numbers = iter(range(9))

    async def read():
        return next(numbers), 1_000_000

    async def view():
        shared = Shared(read)
        assert [*await asyncio.gather(shared.get(), shared.get()), await shared.get()] == [0, 0, 0]
        shared.expire()
        assert await shared.get() == 1

    asyncio.run(view())


def test_pages_are_requested_one_at_a_time_and_pass_a_dead_partition():
    events = []

    async def page():
        events.append("request")
        await asyncio.sleep(0)
        events.append("response")

    async def read():
        pages = Pages()
        dead = asyncio.create_task(pages.read(asyncio.Event().wait))
        await asyncio.gather(pages.read(page), pages.read(page))
        assert dead.cancel()

    asyncio.run(read())
    assert events == ["request", "response"] * 2
