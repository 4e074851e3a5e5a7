"""A durable cache that shares its partition with a volatile one."""

import pytest

from coterie.protocols.mesi.messages import Configure, LineGrants, Set

from support.cache_harness import CACHE, GROUP, CacheHarness

NAME = (CACHE, "k")


@pytest.fixture(params=[False, True], ids=["embedded", "external"])
def harness(request):
    harness = CacheHarness(("1", "2"), external=request.param, handovers=True)
    harness.log.machine.apply(harness.log.moment, Configure("pages", False, 0, 1))
    for sequence in range(100, 150):
        harness.first_terms[99, sequence] = harness.term
        harness.request(Set("pages", "p", b"x"), sequence)
    harness.run()
    assert harness.home.backend.volatile.offset == 50
    return harness


def write_then_acknowledge_late(harness):
    """Reader "1" has an acknowledgement to send. Its write overtakes it."""
    harness.write_near("1", Set(*NAME, b"old"), 1)
    harness.turn_of(harness.readers["1"])
    acknowledgement = harness.wire.pop()
    harness.run()
    harness.wire.append(acknowledgement)
    harness.run()


def test_a_late_acknowledgement_leaves_the_writer_recorded(harness):
    harness.read("1")
    harness.run()
    harness.set(b"first", 1)
    harness.deliver()
    _, (_, grants) = harness.wire.pop()
    harness.readers["1"].cacher.granted(GROUP, grants)
    write_then_acknowledge_late(harness)
    assert harness.read("1").value == b"old"
    harness.set(b"new", 2)
    harness.run()
    assert harness.read("1") is None


def test_a_writer_keeps_no_line_below_a_floor_that_it_acknowledges(harness):
    """Homes of release 0.1 add the volatile offset to the floors of durable caches."""
    harness.read("1")
    harness.run()
    harness.readers["1"].cacher.granted(GROUP, LineGrants(1, 1, owed=((*NAME, 1_000),)))
    write_then_acknowledge_late(harness)
    assert harness.read("1") is None


def test_a_failed_handover_settles_no_later_clear(harness):
    """With one floor for all caches, a late acknowledgement of its recall would."""
    harness.read("1")
    harness.run()
    harness.hand_over()
    reader = harness.readers["1"]
    while harness.wire[-1][0] != "1":
        harness.deliver()
    _, (_, recall) = harness.wire.pop()
    reader.cacher.granted(GROUP, recall)
    harness.write_near("1", Set(*NAME, b"old"), 1)
    harness.turn_of(reader)
    acknowledgement = harness.wire.pop()
    harness.home.port.handovers.manager.outgoing.pop(GROUP).cancel()
    harness.run()
    harness.clear(2)
    harness.cut_off = ("1",)
    harness.run()
    harness.wire.append(acknowledgement)
    harness.run()
    assert harness.read("1").value == b"old" and (99, 2) not in harness.results


def test_a_writer_owns_its_line_again_after_evicting_it(harness):
    harness.set_owned("1", b"1")
    harness.run()
    harness.readers["1"].cacher.dirty.release(NAME)
    harness.set_owned("1", b"2")
    harness.run()
    assert harness.set_owned("1", b"3")
