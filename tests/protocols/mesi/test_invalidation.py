"""The invalidation tracker on its own."""

from types import SimpleNamespace

from coterie.protocols.mesi.home.directory import Directory
from coterie.protocols.mesi.home.invalidation import InvalidationTracker
from coterie.protocols.mesi.home.outbox import Outbox
from coterie.protocols.mesi.messages import LineRequests
from coterie.protocols.mesi.replies import Replies
from coterie.protocols.mesi.timing import HOME_LEASE_S

NAME = ("c", "k")


def test_it_resends_to_a_silent_holder_until_the_lease_expires():
    directory, sent = Directory(), []
    open_list = SimpleNamespace(admits=lambda _: True, waiting={})
    outputs = Replies(), lambda _, to, *rest: sent.append(to), sent.append
    outbox = Outbox(1, 1, directory, open_list, *outputs)
    tracker = InvalidationTracker(directory, outbox, watchers=None)
    for cacher in "ab":
        holder = directory.holder(cacher, cacher, 10, 0.0)
        directory.extend_lease(holder, 0.0)
        directory.record(holder, NAME, 1, 4, 0.0)

    tracker.start(NAME, 5, 0.0)
    outbox.flush()
    assert sent == ["a", "b"]
    assert tracker.acknowledge("a", LineRequests(2, 10, acks=((*NAME, 5),))) == []

    while not tracker.on_deadline(now := tracker.deadline()):
        outbox.flush()
    assert now == HOME_LEASE_S
    assert set(sent[2:]) == {"b"}
    assert [holder.name for holder in directory.holders.values() if holder.missed] == ["b"]


def test_an_acknowledgement_on_a_slow_link_does_not_cost_the_lease():
    directory = Directory()
    holder = directory.holder("a", "a", 10, 0.0)
    directory.owe(holder, NAME, 5, 0.0)
    assert directory.extend_lease(holder, 0.16)
    assert not directory.extend_lease(holder, 0.3)
