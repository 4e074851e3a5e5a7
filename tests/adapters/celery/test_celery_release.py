"""The result backend beside that of release 0.9, whose own code runs here."""

import threading
import uuid

import pytest
from celery import Celery
from celery.app.task import Context

from coterie.clients.contrib.celery.migration import additions

from support.releases import Installation

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("release", ["ba45b306"])]

OLD_WORKER = """
import contextlib, sys, types
from unittest import mock
import celery, coterie
from celery.app.task import Context
from coterie.clients.contrib.celery import retries

assert not hasattr(retries, "install_late")
app = celery.Celery(broker=sys.argv[1], backend=sys.argv[1])
backend, retries._stopping = app.backend, bytes(1)

def full():
    refuse = mock.Mock(side_effect=coterie.Full("no memory"))
    return mock.patch.multiple(coterie.Cache, add=refuse, set=refuse, cas=refuse, incr=refuse)

def start(group):
    parts = [app.AsyncResult(group + part) for part in "ab"]
    backend.apply_chord((group, parts), app.signature("body"))

def request(group, part):
    body = app.signature("body")
    return Context(id=group + part, group=group, group_index="ab".index(part), chord=body)
"""


class Site:
    def __init__(self, cluster, old_source, directory):
        self.url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
        self.app = Celery(broker=self.url, backend=self.url, set_as_current=False)
        self.backend, self.sent = self.app.backend, []
        self.app.send_task = lambda name, args, *_, **options: self.sent.append((args[0], options))
        self._old = Installation(directory / "old", old_source)

    def old(self, program):
        return self._old.run("-c", OLD_WORKER + program, self.url)

    def done(self, group, part, body=None):
        body = body or self.app.signature("body")
        request = Context(id=group + part, group=group, group_index="abc".index(part), chord=body)
        self.backend.mark_as_done(request.id, part, request)

    def store_deferred(self):
        for writes in (self.backend.deferred_results, self.backend.deferred_chords):
            writes._repeat_ready(threading.Event(), self.backend.store_deferred)

    def bodies(self):
        return sorted(values for values, _ in self.sent)


@pytest.fixture
def site(cluster, old_source, tmp_path):
    return Site(cluster, old_source, tmp_path)


def test_its_stored_and_deferred_results_are_read(site):
    site.old("""
for name, room in (("stored", contextlib.nullcontext()), ("deferred", full())):
    with room:
        backend.mark_as_done(name, 1)
        backend.mark_as_done(f"{name} large", "x" * 2**21)
        backend.mark_as_failure(f"{name} failure", KeyError())
""")
    assert site.app.AsyncResult("deferred").state == "PENDING"
    site.store_deferred()
    for name in ("stored", "deferred"):
        results = [site.app.AsyncResult(name + kind) for kind in ("", " large", " failure")]
        small, large, failure = site.app.ResultSet(results).get(30, propagate=False)
        assert (small, large, type(failure)) == (1, "x" * 2**21, KeyError)


def test_both_releases_share_a_chord_whoever_has_started_it(site):
    parts = [site.app.AsyncResult(f"new{part}") for part in "ab"]
    site.backend.apply_chord(("new", parts), site.app.signature("body"))
    site.old("""
start("old")
for group in ("old", "new"):
    backend.mark_as_done(group + "a", group, request(group, "a"))
""")
    for group in ("old", "new"):
        site.done(group, "b")
    assert site.bodies() == [["new", "b"], ["old", "b"]]


def test_the_writes_of_chords_that_it_has_deferred_are_stored(site):
    site.old("""
start("part")
with full():
    backend.mark_as_done("parta", "part", request("part", "a"))
    start("start")
""")
    site.done("part", "b")
    site.done("start", "a")
    site.done("start", "b")
    assert site.sent == []
    site.store_deferred()
    assert site.bodies() == [["a", "b"], ["part", "b"]]


def test_a_chord_waits_for_a_part_that_it_could_not_add(site):
    carried = site.old("""
start("g")
adder = request("g", "a")
celery._state._task_stack.push(types.SimpleNamespace(request=adder))
with full():
    backend.add_to_chord("g", app.AsyncResult("gc"))
print(*adder.chord["options"]["coterie_additions"])
""").split()
    body = site.app.signature("body", **{additions.OPTION: carried})
    site.done("g", "a", body)
    site.done("g", "b")
    assert site.sent == []
    site.done("g", "c", body)
    [(values, options)] = site.sent
    assert values == ["a", "b", "c"] and additions.OPTION not in options
