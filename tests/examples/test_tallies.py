"""The example of a protocol that lives in partitions, against the real replica of one."""

from __future__ import annotations

import configparser
from collections.abc import Iterator
from importlib.metadata import EntryPoint
from types import ModuleType
from typing import Any

import pytest

from coterie.protocols.discovery import discover
from coterie.protocols.errors import Code
from coterie.protocols.plugin import CONTROL, Failure, Request
from coterie.protocols.registry import Registry, builtin

from support.control_group import ControlGroup, DirectPort, restore
from support.examples import EXAMPLES, imported

EXAMPLE = EXAMPLES / "tallies"


@pytest.fixture(scope="module")
def tallies() -> Iterator[ModuleType]:
    with imported("tallies") as module:
        yield module


@pytest.fixture
def group(tallies: Any) -> ControlGroup:
    return ControlGroup(tallies.Tallies(), group=3)


def count(group: ControlGroup, operation: Any, sequence: int, client: int = 7) -> Any:
    bound = group.time_us + 60_000_000
    return group.one("tallies", operation, client=client, sequence=sequence, not_after_us=bound)


def test_its_entry_point_is_discovered(tallies: Any) -> None:
    config = configparser.ConfigParser()
    config.read(EXAMPLE / "setup.cfg")
    line = config["options.entry_points"]["coterie.protocols"].strip()
    name, _, value = (part.strip() for part in line.partition("="))
    found = discover([EntryPoint(name, value, "coterie.protocols")])
    registry = Registry([*builtin(), *found])
    assert registry["tallies"].placement == "partitioned"


def test_each_count_counts_once(group: ControlGroup, tallies: Any) -> None:
    one = tallies.Count("home")
    assert [count(group, one, sequence).total for sequence in (1, 1, 2, 1)] == [1, 1, 2, 1]
    assert count(group, one, 1, client=8).total == 3
    machine = group.replica.machines["tallies"]
    assert machine.query(group.replica.moment, tallies.Look("home")) == tallies.Counted(3)
    assert machine.query(group.replica.moment, tallies.Look("none")) == tallies.Counted(0)


def test_group_0_says_that_nothing_of_it_is_there(tallies: Any) -> None:
    """It would look for its state there, and end the node."""
    plugin = tallies.Tallies()
    port = DirectPort(ControlGroup(), plugin)
    plugin.on_request(Request("tallies", 7, 0, CONTROL, 0, 0, [1], [tallies.Look("home")]))
    ((_, (failure,)),) = port.responses
    assert type(failure) is Failure and failure.code is Code.MALFORMED


@pytest.mark.parametrize("name", ["", "x" * 256])
def test_an_invalid_name_is_refused(group: ControlGroup, tallies: Any, name: str) -> None:
    result = count(group, tallies.Count(name), 1)
    assert isinstance(result, Failure) and result.code is Code.MALFORMED


def test_the_table_is_bounded(
    group: ControlGroup, tallies: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tallies, "NAMES_MAX", 2)
    results = [count(group, tallies.Count(name), i) for i, name in enumerate("abca", 1)]
    assert [getattr(result, "code", None) for result in results] == [None, None, Code.FULL, None]


def test_a_snapshot_comes_back(group: ControlGroup, tallies: Any) -> None:
    for sequence, name in enumerate("abcab", 1):
        count(group, tallies.Count(name), sequence)
    machine: Any = group.replica.machines["tallies"]
    other = tallies.Totals()
    restore(other, machine.snapshot())
    assert other.totals == machine.totals == {"a": 2, "b": 2, "c": 1}
    assert list(other.snapshot()) == list(machine.snapshot())
