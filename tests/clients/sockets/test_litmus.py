"""Litmus tests of coherence: small programs that meet at one key, each at a node of its own.

All programs agree on one order of a key's writes that keeps the order in each program.
(Alglave, Maranget & Tautschnig, "Herding cats", 2014, §4.2, where these four have their names.)
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Barrier

import pytest

import coterie

from support.processes import DEADLINE_S

pytestmark = pytest.mark.slow

ROUNDS = 60
PROGRAMS = 3
BEFORE = b"0"

names = (f"litmus/{number}" for number in count())
Program = Callable[[coterie.Cache, str], list[bytes]]


@pytest.fixture(params=[0, 10], ids=["at nodes", "near"])
def caches(
    cluster: coterie.LocalCluster, request: pytest.FixtureRequest
) -> Iterator[list[coterie.Cache]]:
    """One cache, as it is seen by three clients of which each reads at another node."""
    clients = [coterie.Client(endpoint) for endpoint in cluster.endpoints[:PROGRAMS]]
    name = next(names)
    yield [client.cache(name, near=request.param) for client in clients]
    for client in clients:
        client.close()


def outcomes(caches: list[coterie.Cache], *programs: Program) -> Iterator[tuple[list[bytes], ...]]:
    """What the programs read, and last what is there in the end, in many rounds with a key each."""
    together = Barrier(len(programs))

    def run(program: Program, cache: coterie.Cache, key: str) -> list[bytes]:
        assert cache[key] == BEFORE  # so that a write has to take the line from everybody
        together.wait(DEADLINE_S)
        return program(cache, key)

    with ThreadPoolExecutor(len(programs)) as pool:
        for number in range(ROUNDS):
            key = f"x{number}"
            caches[0][key] = BEFORE
            running = [
                pool.submit(run, program, cache, key)
                for program, cache in zip(programs, caches, strict=False)
            ]
            read = [one.result(DEADLINE_S) for one in running]
            yield (*read, [cache[key] for cache in caches])


def write(*values: bytes) -> Program:
    def program(cache: coterie.Cache, key: str) -> list[bytes]:
        for value in values:
            cache[key] = value
        return []

    return program


def read_twice(cache: coterie.Cache, key: str) -> list[bytes]:
    return [cache[key], cache[key]]


def write_and_read(cache: coterie.Cache, key: str) -> list[bytes]:
    cache[key] = b"1"
    return [cache[key]]


def read_and_write(cache: coterie.Cache, key: str) -> list[bytes]:
    before = cache[key]
    cache[key] = b"1"
    return [before]


def test_corr_two_reads_do_not_go_back(caches: list[coterie.Cache]) -> None:
    for _, first, second, end in outcomes(caches, write(b"1"), read_twice, read_twice):
        assert first == sorted(first) and second == sorted(second)
        assert end == [b"1"] * PROGRAMS


def test_cowr_a_read_after_a_write_sees_it_or_what_is_later(caches: list[coterie.Cache]) -> None:
    for [read], _, end in outcomes(caches, write_and_read, write(b"2")):
        assert read in (b"1", b"2")
        assert read == b"1" or end == [b"2"] * PROGRAMS, "the other write came later"
        assert len(set(end)) == 1


def test_corw_a_write_after_a_read_is_later_than_what_was_read(
    caches: list[coterie.Cache],
) -> None:
    for [read], _, end in outcomes(caches, read_and_write, write(b"2")):
        assert read in (BEFORE, b"2")
        assert read == BEFORE or end == [b"1"] * PROGRAMS, "the other write came before"
        assert len(set(end)) == 1


def test_coww_of_two_writes_the_second_is_later(caches: list[coterie.Cache]) -> None:
    for _, first, second, end in outcomes(caches, write(b"1", b"2"), read_twice, read_twice):
        assert first == sorted(first) and second == sorted(second)
        assert end == [b"2"] * PROGRAMS
