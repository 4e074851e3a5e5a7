"""`coterie status` reports nodes that use different Redis stores."""

import pytest

from coterie.nodes.admin.diagnosis.processes import store_differences, zone_data_differences
from coterie.nodes.admin.report import decode
from coterie.nodes.stores.urls import database

LOCAL, FIRST, SECOND = "redis://localhost", "redis://first", "redis://second"


def report(url, server=""):
    return decode({"process": {"store": {"url": url, "server": server, "up": True}}})


@pytest.mark.parametrize(
    ("a", "b", "differ"),
    [
        (report(LOCAL, "one/0"), report(LOCAL, "other/0"), True),
        (report(LOCAL, "one/0"), report(FIRST, "one/0"), False),
        (report(FIRST), report(SECOND), True),
        (report(FIRST), report(FIRST, "one/0"), False),
        (report(f"{FIRST},{SECOND}"), report(f"{SECOND},{FIRST}"), False),
        (decode({}), decode({}), False),
    ],
)
def test_stores_are_compared_by_server_or_else_by_url(a, b, differ):
    messages = [reason.message for reason in store_differences({"a": a, "b": b})]
    assert len(messages) == differ
    assert all(f"a: {a.process.store.url}; b: {b.process.store.url}" in one for one in messages)


@pytest.mark.parametrize(
    ("url", "number"),
    [(FIRST, 0), (f"{FIRST}/3", 3), ("unix:///run/r?db=4", 4), ("redis+sentinel://h/main/5", 5)],
)
def test_each_form_of_url_gives_its_database(url, number):
    assert database(url) == number


def test_different_time_zone_data_is_reported():
    def warnings(*versions):
        reports = {
            f"node{number}": decode({"queue": {"time_zone_data": version}})
            for number, version in enumerate(versions, 1)
        }
        return [reason.message for reason in zone_data_differences(reports)]

    assert warnings("2026a", "2026a", "") == []
    [message] = warnings("2026a", "2026f", "2026a")
    assert "node1, node3: 2026a; node2: 2026f" in message
