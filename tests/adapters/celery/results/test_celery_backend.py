"""The Celery result backend against a cluster. The tests play the workers, and inject faults."""

import contextlib
import hashlib
import itertools
import threading
import uuid
import zlib
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from celery import Celery, Task, _state
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendStoreError, ChordError, TimeLimitExceeded, WorkerLostError
from kombu.exceptions import EncodeError, OperationalError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from coterie import Indeterminate, Unavailable
from coterie.clients.contrib.celery import retries
from coterie.clients.contrib.celery.backend import Backend
from coterie.clients.contrib.celery.cluster import cluster_at, update
from coterie.clients.contrib.celery.results import chord_log, chords, store

from support.processes import until


class Died(BaseException):
    pass


class Intercepted:
    """A cache that passes each call through `hook(name, arguments, call)`."""

    def __init__(self, cache):
        self.cache, self.hook = cache, lambda name, arguments, call: call()

    def __getattr__(self, name):
        method = getattr(self.cache, name)
        return lambda *args, **kwargs: self.hook(name, args, lambda: method(*args, **kwargs))


class ReleasedBackend(KeyValueStoreBackend):
    """Stores and counts as the backend of release 0.1 did."""

    key_t = staticmethod(bytes_to_str)
    supports_native_join = implements_incr = True

    def __init__(self, app, cache):
        super().__init__(app)
        self.cache, self.get, self.mget = cache, cache.get, cache.get_many

    def set(self, key, value):
        self.cache.set(key, ensure_bytes(value))

    def delete(self, key):
        if key.startswith(self.chord_keyprefix):
            self.set(key, b"finished")
        else:
            self.cache.delete(key)

    def on_chord_part_return(self, request, state, result):
        if self.get(self.get_key_for_chord(request.group)) != b"finished":
            self.part = hashlib.blake2b(request.id.encode(), digest_size=12).digest()
            super().on_chord_part_return(request, state, result)

    def incr(self, key):
        part = self.part
        return len(update(self.cache, key, lambda old: old if part in old else old + part)) // 12


class Site:
    def __init__(self, cluster, **settings):
        url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
        self.app = Celery(broker="memory://", backend=url, set_as_current=False)
        self.app.conf.update(result_backend_thread_safe=True, **settings)
        self.cache = cluster_at(url).cache("results")
        self.calls = Intercepted(self.cache)
        self.backend = self.app.backend
        self.results = cluster_at(url).result_cache("results")
        result_calls = Intercepted(self.results)
        result_calls.hook = lambda *call: self.calls.hook(*call)
        for caches in (self.backend._caches, self.backend._reader):
            caches.kept._cache, caches.recent._cache = self.calls, result_calls
        self.released = ReleasedBackend(self.app, self.cache)
        self.sent = []
        self.app.send_task = lambda name, args, *_, **__: self.sent.append(args[0])

    def start(self, header, *, size=None, backend=None, lazy=False, group=None):
        """Start a chord of the given task ids. A list among them is a group."""

        def result(item):
            if isinstance(item, list):
                return self.app.GroupResult(uuid.uuid4().hex, [result(each) for each in item])
            return self.app.AsyncResult(item)

        self.group, self.body = group or uuid.uuid4().hex, self.app.signature("body")
        self.result = self.body.freeze()
        self.sent.clear()
        backend, results = backend or self.backend, map(result, header)
        backend.apply_chord((self.group, results if lazy else list(results)), self.body)
        if not lazy:
            backend.set_chord_size(self.group, size or len(header))

    def request(self, task_id, index=None, **fields):
        return Context(id=task_id, group=self.group, group_index=index, chord=self.body, **fields)

    def done(self, task_id, index=None, backend=None, **fields):
        request = self.request(task_id, index, **fields)
        (backend or self.backend).mark_as_done(task_id, task_id.upper(), request)

    def add(self, request, task_id):
        _state._task_stack.push(SimpleNamespace(request=request))
        try:
            self.backend.add_to_chord(self.group, self.app.AsyncResult(task_id))
        finally:
            _state._task_stack.pop()

    @contextlib.contextmanager
    def hooked(self, hook):
        usual, self.calls.hook = self.calls.hook, hook
        try:
            yield
        finally:
            self.calls.hook = usual

    @contextlib.contextmanager
    def counting(self):
        """Count the keys that are read or written."""
        keys = []

        def hook(name, arguments, call):
            keys.extend(arguments[0] if name.endswith("_many") else arguments[:1])
            return call()

        with self.hooked(hook):
            yield keys


@pytest.fixture
def site(cluster):
    return Site(cluster)


@pytest.fixture
def worker(monkeypatch):
    """Makes this process count as a worker. Set its item 0 to stop it."""
    monkeypatch.setattr(retries, "_stopping", stopping := bytearray(1))
    return stopping


def failing(times, error=Unavailable):
    left = iter(range(times))

    def hook(name, arguments, call):
        if next(left, None) is not None:
            raise error("no cluster")
        return call()

    return hook


def test_the_body_gets_results_in_header_order_once_despite_redeliveries(site):
    site.start(["a", "b", "c"])
    for task_id, index in [("c", 2), ("c", 2), ("a", 0), ("c", 2), ("a", 0)]:
        site.done(task_id, index, ignore_result=task_id == "a")
    assert site.sent == []
    for task_id, index in [("b", 1), ("b", 1), ("a", 0)]:
        site.done(task_id, index)
        assert site.sent == [["A", "B", "C"]]
    assert site.result.state == "PENDING"
    assert not [key for key in site.cache if key.partition("/")[0][-1].isdigit() and "/" in key]


def test_concurrent_parts_and_their_copies_send_one_body(site):
    ids = [f"t{n}" for n in range(20)]
    site.start(ids)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: site.done(ids[n // 3], n // 3), range(60)))
    assert site.sent == [[each.upper() for each in ids]]


def test_a_copy_of_the_last_part_waits_while_the_body_is_being_sent(site):
    site.start(["a"])
    send, claims = site.app.send_task, []
    copy = threading.Thread(target=site.done, args=("a", 0))

    def hook(name, arguments, call):
        if name == "add" and ".claim/" in arguments[0]:
            claims.append(name)
        return call()

    def send_slowly(*args, **options):
        if threading.current_thread() is not copy:
            copy.start()
            until(lambda: len(claims) > 2 or not copy.is_alive(), "the copy tries twice")
        send(*args, **options)

    site.app.send_task, site.backend._lease_s = send_slowly, 600
    with site.hooked(hook):
        site.done("a", 0)
        copy.join()
    assert site.sent == [["A"]]


def test_a_part_that_is_overtaken_between_its_two_writes_still_ends_the_chord(site):
    site.start(["a", "b"])
    overtaking = [lambda: site.done("b", 1)]

    def hook(name, arguments, call):
        result = call()
        if name == "incr" and overtaking:
            overtaking.pop()()
        return result

    with site.hooked(hook):
        site.done("a", 0)
    assert site.sent == [["A", "B"]]


def test_a_nested_header_waits_for_all_parts_and_keeps_its_shape(site):
    site.start(["a", ["b", "c"]], size=3)
    site.backend.set_chord_size(site.group, 2)  # as the inner group does in Celery 5.4
    site.done("c", 1)
    site.done("a", 0)
    assert site.sent == []
    site.done("b", 0, ignore_result=True)
    assert site.sent == [["A", ["B", "C"]]]


def test_empty_groups_in_a_header_are_not_waited_for(site):
    site.start([[], [], "a", "b"], size=2)
    site.done("a", 2)
    site.done("b", 3)
    assert site.sent == [[[], [], "A", "B"]]


def test_a_generator_header_is_not_read_and_ends_only_when_its_size_is_known(site):
    header = iter("ab")
    site.start(header, lazy=True)
    site.done("a", 0)
    assert site.sent == [] and list(header) == ["a", "b"]
    site.backend.set_chord_size(site.group, 2)
    site.done("b", 1)
    assert site.sent == [["A", "B"]]


def test_a_chord_can_start_again_while_its_last_run_is_finishing(site):
    site.start(["a"])
    send = site.app.send_task

    def send_and_restart(*args, **options):
        site.app.send_task = send
        site.start(["a"], group=site.group)

    site.app.send_task = send_and_restart
    site.done("a", 0)
    site.done("a", 0)
    assert site.sent == [["A"]]


@pytest.mark.parametrize("how", ["failed", "revoked"])
def test_a_bad_part_fails_the_body_and_calls_its_errback_once_after_all_parts(site, how):
    errors = []

    @site.app.task(shared=False)
    def errback(request, error, traceback):
        errors.append(error)

    site.start(["a", "b"])
    site.body.link_error(errback.s())
    if how == "failed":
        site.backend.mark_as_failure("a", KeyError("x"), request=site.request("a", 0))
    else:
        site.backend.mark_as_revoked("a", request=site.request("a", 0))
    assert site.result.state == "PENDING"
    site.done("b", 1)
    site.done("b", 1)
    with pytest.raises(ChordError, match="Dependency a raised"):
        site.result.get(0.1)
    [error] = errors
    assert type(error.__cause__).__name__ == ("KeyError" if how == "failed" else "TaskRevokedError")
    assert site.sent == []


def test_a_body_that_cannot_be_sent_fails(site):
    site.start(["a"])
    site.app.send_task = lambda *_, **__: 1 / 0
    site.done("a", 0)
    with pytest.raises(ChordError, match="Callback error"):
        site.result.get(0.1)


def test_an_oversized_result_is_an_encode_error_even_if_it_is_ignored(site, monkeypatch):
    monkeypatch.setattr("coterie.clients.contrib._shared.large_values.LARGE_BYTES_MAX", 2**19)
    site.start(["a"])
    for ignored in (False, True):
        with pytest.raises(EncodeError):
            site.backend.mark_as_done("a", "x" * 2**20, site.request("a", ignore_result=ignored))


def test_a_large_result_reaches_the_body_and_leaves_no_part_in_the_log(site):
    site.start(["a", "b"])
    for task_id, result in (("a", "x" * 2**21), ("a", "x" * 2**21), ("b", 1)):
        site.backend.mark_as_done(task_id, result, site.request(task_id, ignore_result=True))
    assert site.sent == [["x" * 2**21, 1]]
    assert not list(site.cache.keys("chunk."))


def test_a_part_may_have_a_large_result_if_the_body_is_immutable(site):
    site.start(["a"])
    site.body.set(immutable=True)
    site.app.send_task = lambda name, args, *_, **__: site.sent.append(list(args))
    site.backend.mark_as_done("a", "x" * 2**21, site.request("a"))
    assert site.sent == [[]] and site.backend.get_result("a") == "x" * 2**21


def test_a_result_over_the_limit_is_an_encode_error(site):
    with pytest.raises(EncodeError, match="over 64 MiB"):
        site.backend.mark_as_done("a", "x" * 2**26)
    assert not len(site.results)


def test_added_parts_are_waited_for(site):
    site.start(["a", "b"])
    request = site.request("a", 0)
    for task_id in "xxy":
        site.add(request, task_id)
    site.done("x", 0)
    site.backend.mark_as_done("a", "A", request)
    site.done("b", 1)
    assert site.sent == []
    site.done("y", 0)
    assert site.sent == [["X", "A", "Y", "B"]]


def test_parts_added_by_a_delivery_that_died_are_replaced_by_those_of_the_next(site):
    site.start(["a"])
    first = site.request("a", 0)
    for task_id in ("sent", "again", "unsent"):
        site.add(first, task_id)
    site.done("sent", 0)
    second = site.request("a", 0, delivery_info={"redelivered": True})
    for task_id in ("again", "new"):
        site.add(second, task_id)
    site.backend.mark_as_done("a", "A", second)
    site.done("new", 0)
    assert site.sent == []
    site.done("again", 0)
    assert site.sent == [["A", "NEW", "AGAIN"]]


@pytest.mark.parametrize("error", [WorkerLostError(), TimeLimitExceeded(1)], ids=repr)
def test_a_killed_task_fails_the_chord_without_the_part_it_was_adding(site, error):
    site.start(["a"])
    site.add(site.request("a", 0), "unsent")
    site.backend.mark_as_failure("a", error, request=site.request("a", 0))
    assert site.result.state == "FAILURE"


@pytest.mark.parametrize("rerun", ["redelivered", "retried"])
def test_an_unsent_part_is_not_waited_for_if_the_rerun_adds_none(site, rerun):
    site.start(["a"])
    site.add(site.request("a", 0), "unsent")
    if rerun == "retried":
        site.backend.on_chord_part_lost(site.request("a", 0))
    site.done("a", 0, retries=int(rerun == "retried"), delivery_info={rerun: True})
    assert site.sent == [["A"]]


def test_the_parts_of_a_task_that_was_counted_stand_if_its_process_dies(site):
    site.start(["a"])
    request = site.request("a", 0, ignore_result=True)
    site.add(request, "x")
    site.backend.mark_as_done("a", "A", request)
    site.backend.mark_as_failure("a", WorkerLostError(), request=site.request("a", 0))
    assert site.sent == []
    site.done("x", 0)
    assert site.sent == [["A", "X"]]


@pytest.mark.parametrize("sent", [True, False])
def test_parts_added_by_a_repeat_of_a_counted_task_are_left_out(site, sent):
    site.start(["a", "b"])
    request = site.request("a", 0)
    site.add(request, "first")
    site.backend.mark_as_done("a", "A", request)
    site.done("first", 0)
    site.add(site.request("a", 0, delivery_info={"redelivered": True}), "late")
    site.done("b", 1)
    site.done("late" if sent else "a", 0, delivery_info={"redelivered": True})
    assert site.sent == [["A", "FIRST", "B"]]


def test_a_failure_passed_down_a_chain_counts_after_the_worker_died(site):
    site.start(["b"])
    last = site.app.signature("b", task_id="b", group_id=site.group, group_index=0, chord=site.body)
    request = Context(id="a", chain=[dict(last)])

    def die_before_counting(name, arguments, call):
        if name == "incr":
            raise Died
        return call()

    with site.hooked(die_before_counting), pytest.raises(Died):
        site.backend.mark_as_failure("a", KeyError(), request=request)
    site.backend.mark_as_failure("a", KeyError(), request=request)
    assert site.result.state == "FAILURE"


def test_a_subclass_that_encodes_values_sees_results_and_groups(site):
    class Compressing(Backend):
        def set(self, key, value):
            super().set(key, zlib.compress(ensure_bytes(value)))

        def get(self, key):
            return (value := super().get(key)) and zlib.decompress(value)

    backend = Compressing(site.app, site.backend.url)
    site.start(["a", ["b"]], backend=backend)
    site.done("a", 0, backend)
    site.done("b", 0, backend)
    assert site.sent == [["A", ["B"]]] and backend.get_result("a") == "A"
    assert zlib.decompress(site.results[backend.get_key_for_group(site.group)])


def test_a_redelivered_task_runs_after_its_duplicate_check_met_an_outage(cluster, worker):
    site = Site(cluster, task_acks_late=True, worker_deduplicate_successful_tasks=True)

    @site.app.task(shared=False)
    def task():
        return "ran"

    request = {"id": "a", "delivery_info": {"redelivered": True}}
    with site.hooked(failing(3)):
        build_tracer(task.name, task, app=site.app)("a", (), {}, request)
    assert site.backend.get_result("a") == "ran"


@pytest.mark.parametrize("loop", [None, "running"])
def test_pool_processes_stop_waiting_once_no_event_loop_runs(site, worker, monkeypatch, loop):
    def store_result():
        raise Unavailable("no cluster")

    monkeypatch.setattr(retries, "_signalled", False)
    monkeypatch.setattr(retries, "get_event_loop", lambda: loop)
    retries._on_stop_signal()
    with pytest.raises(retries.WorkerStopping):
        retries.Retries(site.app.conf, None, 1).call(store_result)
    assert worker[0] == (loop is None)
    retries._StopWaiting(None).close(None)
    assert worker[0]


def test_a_retry_that_a_stopping_worker_cannot_send_requeues_the_task(site, monkeypatch):
    def send_task(*_, **__):
        raise retries.WorkerStopping("stopped", True)

    monkeypatch.setattr(Task, "retry", Task.retry)
    monkeypatch.setattr(retries, "_stopping", None)
    retries._install_in_process(site.app, bytearray(1))
    site.app.send_task = send_task

    @site.app.task(shared=False)
    def task():
        pass

    task.push_request(id="a", args=(), kwargs={}, called_directly=False, delivery_info={})
    with pytest.raises(retries.WorkerStopping) as rejected:
        task.retry()
    assert rejected.value.requeue


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Died, Indeterminate])
@pytest.mark.parametrize("victim", [0, 1])
def test_a_fault_after_any_call_neither_stalls_a_chord_nor_ends_it_early(
    site, worker, fault, victim
):
    site.backend._lease_s = 0.2
    site.app.conf.result_backend_max_sleep_between_retries_ms = 0
    for step in itertools.count():
        ids, calls = [f"a{step}", f"b{step}"], itertools.count()

        def hook(name, arguments, call, calls=calls, step=step):
            result = call()
            if next(calls) == step:
                raise fault("injected")
            return result

        site.start(ids)
        for index, task_id in enumerate(ids):
            assert site.sent == []
            if index != victim:
                site.done(task_id, index)
                continue
            try:
                with site.hooked(hook):
                    site.done(task_id, index)
            except Died:
                site.done(task_id, index)
        expected = [each.upper() for each in ids]
        assert site.sent == [expected] or (fault is Died and site.sent == [expected] * 2)
        if next(calls) <= step:
            break
    assert step >= 3


def test_a_part_of_a_large_chord_touches_four_keys(site):
    site.start([f"t{n}" for n in range(5_000)])
    site.done("t0", 0)
    with site.counting() as keys:
        site.done("t1", 1)
    assert len(keys) == 4  # One is only read, for a state from release 0.9.


@pytest.mark.parametrize("cause", ["redeliveries", "additions"])
def test_the_log_is_not_read_again_for_each_part(cluster, cause):
    site = Site(cluster)
    count, request = 30, None
    site.start([f"t{n}" for n in range(count)] if cause == "redeliveries" else ["adder"])
    if cause == "redeliveries":
        for _ in range(count):
            site.done("t0", 0)
    with site.counting() as keys:
        for n in range(count - 1):
            if cause == "additions":
                site.add(request := request or site.request("adder"), f"t{n}")
            site.done(f"t{n}", n)
    assert sum(".0/" in key for key in keys) <= 2 and site.sent == []


def test_all_keys_expire_and_a_later_part_renews_them(cluster, monkeypatch):
    site = Site(cluster, result_expires=1_000)
    site.start(["a", ["b", "c"]], size=3)
    site.done("a", 0, ignore_result=True)
    assert all(site.cache.ttl(key) for key in site.cache)
    for key in list(site.cache):  # as if most of the time had passed
        site.cache.delete(key) if ".renewed/" in key else site.cache.touch(key, 300)
    monkeypatch.setattr(chords, "_checked", {})
    site.done("b", 0, ignore_result=True)
    assert all(site.cache.ttl(key) > 1_000 for key in site.cache if ".renewed/" not in key)
    site.done("c", 1)
    assert site.sent == [["A", ["B", "C"]]]
    for key in list(site.cache):
        with contextlib.suppress(KeyError):
            assert site.cache.ttl(key)


@pytest.mark.slow
@pytest.mark.parametrize("finished", range(3))
def test_a_chord_that_has_only_digests_finishes(site, finished):
    site.start("abc", backend=site.released)
    for position, index in enumerate((2, 0, 1)):
        assert site.sent == []
        for _ in range(2):
            site.done("abc"[index], index, site.released if position < finished else site.backend)
    site.done("a", 0)
    assert site.sent == [["A", "B", "C"]]


@pytest.mark.parametrize("first", ["released", "backend"])
def test_a_nested_chord_that_has_only_digests_finishes(site, first):
    site.start(["a", ["b", "c"]], backend=site.released)
    site.backend.set_chord_size(site.group, 2)
    site.done("a", 0, getattr(site, first))
    site.done("c", 1)
    assert site.sent == []
    site.done("b", 0)
    assert site.sent == [["A", ["B", "C"]]]


def test_a_group_larger_than_a_value_is_saved_replaced_and_deleted(site):
    def save(count):
        ids = [f"{n:036}" for n in range(count)]
        site.app.GroupResult("g", [site.app.AsyncResult(each) for each in ids]).save()
        assert [each.id for each in site.backend.restore_group("g", cache=False)] == ids

    save(20_000)
    assert len(site.cache) == 3
    save(1)
    assert len(site.cache) == 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "CHUNK_BYTES", 20)
        save(2)
    site.cache.delete(next(site.cache.keys("chunk.")))
    assert site.backend.restore_group("g", cache=False) is None
    site.backend.delete_group("g")
    assert len(site.cache) == 0


def test_a_task_that_started_a_large_group_stores_its_result(site):
    children = [site.app.AsyncResult(f"{n:036}") for n in range(20_000)]
    request = Context(id="a")
    request.children.append(site.app.GroupResult("g", children))
    site.backend.mark_as_done("a", 1, request)
    site.backend.mark_as_failure("a", KeyError(), request=request)
    assert site.backend.get_task_meta("a", cache=False)["result"] == 1
    [(_, meta)] = site.backend.get_many(["a"])
    assert len(meta["children"][0][1]) == 20_000
    site.backend.forget("a")
    assert len(site.results) == 0


@pytest.mark.parametrize("name", ["x" * 300, "é" * 200, "a\n\0b", "é" * 115, "a/b"], ids=len)
def test_any_id_works(site, name):
    site.start([name + "a", name + "b"], group=name)
    site.done(name + "b", 1)
    site.done(name + "a", 0)
    expected = [name.upper() + "A", name.upper() + "B"]
    assert site.sent == [expected]
    assert site.backend.restore_group(name).get(30) == expected
    site.backend.forget(name + "a")
    assert site.app.AsyncResult(name + "a").state == "PENDING"


@pytest.mark.parametrize("name", ["é", "sha256:x"])
def test_results_of_the_last_release_are_found(site, name):
    site.released.mark_as_done(name, 1)
    assert site.app.AsyncResult(name).get(30) == 1


@pytest.mark.parametrize(
    ("old", "new", "read"),
    [
        ("RETRY", "STARTED", "STARTED"),
        ("FAILURE", "STARTED", "STARTED"),
        ("SUCCESS", "RETRY", "SUCCESS"),
    ],
)
def test_a_state_follows_that_of_the_last_release(site, old, new, read):
    site.released.store_result("a", None, old)
    site.backend.store_result("a", None, new)
    assert site.backend.get_task_meta("a", cache=False)["status"] == read
    site.results.clear()  # as an eviction does, which must bring no older state back
    assert site.app.AsyncResult("a").state == (old if old == read else "PENDING")


@pytest.mark.parametrize(
    ("new", "old", "read"),
    [
        ("RETRY", "STARTED", "STARTED"),
        ("FAILURE", "SUCCESS", "SUCCESS"),
        ("SUCCESS", "RETRY", "SUCCESS"),
        ("FAILURE", "RETRY", "FAILURE"),
    ],
)
def test_a_later_state_of_the_last_release_counts_unless_it_is_less_final(site, new, old, read):
    site.backend.store_result("a", None, new)
    site.released.store_result("a", None, old)
    assert site.backend.get_task_meta("a", cache=False)["status"] == read
    site.backend.forget("a")
    assert site.app.AsyncResult("a").state == "PENDING"


def test_a_chord_needs_no_evicted_result_and_then_gives_up_its_keys(site):
    site.start(["a", ["b", "c"]], size=3)
    site.done("a", 0)
    site.done("b", 0)
    site.results.clear()
    assert len(site.backend.restore_group(site.group, cache=False)) == 2
    site.done("c", 1)
    assert site.sent == [["A", ["B", "C"]]]
    until(lambda: len(site.cache) == 2, "only the counter and the mark remain")
    assert all(site.cache.ttl(key) <= chord_log.FINISHED_S for key in site.cache)
    assert len(site.backend.restore_group(site.group, cache=False)) == 2


def test_a_part_that_is_repeated_long_after_the_end_sends_no_second_body(site):
    site.start(["a"])
    site.done("a", 0)
    site.cache.clear()  # as if the time had passed
    site.done("a", 0)
    assert site.sent == [["A"]]


@pytest.mark.parametrize("step", range(4))
def test_a_chord_that_starts_again_keeps_the_keys_that_its_last_run_gives_up(site, step):
    site.start([["a"]], size=1)
    steps = itertools.count()

    def restart_once(name, arguments, call):
        if name in ("get_with_meta", "cas") and site.sent and next(steps) == step:
            site.start([["a"]], size=1, group=site.group)
        return call()

    with site.hooked(restart_once):
        site.done("a", 0)
    assert site.sent == []
    for key in (site.backend.get_key_for_group(site.group), *site.cache.keys("counter/")):
        assert site.cache.ttl(key) > chord_log.FINISHED_S
    site.done("a", 0)
    assert site.sent == [[["A"]]]


def test_a_result_that_fits_no_partition_of_its_cache_is_an_encode_error(cluster):
    site = Site(cluster)
    cluster_at(site.backend.url).client.cache(site.results.name, max_bytes=120_000).get("a")
    with pytest.raises(EncodeError, match="max_bytes"):
        site.backend.mark_as_done("a", "x" * 50_000)


def test_a_reader_creates_no_cache(site, client):
    backend = Backend(site.app, site.backend.url)
    assert backend.get_task_meta("a")["status"] == "PENDING"
    assert not client.cache(site.results.name).delete_settings()


def test_only_a_success_is_final(site):
    for state, stored in [("STARTED", "STARTED"), ("SUCCESS", "SUCCESS"), ("RETRY", "SUCCESS")]:
        site.backend.store_result("a", None, state)
        assert site.backend.get_task_meta("a", cache=False)["status"] == stored


def test_a_worker_waits_for_the_cluster_to_store_a_result_but_not_to_read_one(site, worker):
    site.app.conf.result_backend_max_sleep_between_retries_ms = 0
    with site.hooked(failing(100)):
        site.backend.mark_as_done("a", 1)
    with site.hooked(failing(1)), pytest.raises(Unavailable):
        site.app.AsyncResult("a").get(30)
    assert site.app.AsyncResult("a").get(30) == 1


def test_other_programs_do_not_wait(site):
    with site.hooked(failing(1)), pytest.raises(Unavailable):
        site.start(["a"])


def test_a_stopping_worker_requeues_the_task_and_stores_no_failure(site, worker):
    worker[0] = 1
    with site.hooked(failing(1)), pytest.raises(retries.WorkerStopping) as stopped:
        site.backend.mark_as_done("a", 1)
    with pytest.raises(retries.WorkerStopping):
        site.backend.mark_as_failure("a", stopped.value)
    assert stopped.value.requeue and site.app.AsyncResult("a").state == "PENDING"


@pytest.mark.parametrize(
    ("settings", "error", "attempts"),
    [
        ({"result_backend_always_retry": False}, Unavailable, 1),
        ({"result_backend_max_retries": 2}, BackendStoreError, 3),
        (
            {"result_backend_always_retry": True, "result_backend_max_retries": 2},
            BackendStoreError,
            3,
        ),
    ],
)
def test_retry_settings_are_respected(cluster, worker, settings, error, attempts):
    site = Site(cluster, **settings)
    with site.hooked(failing(attempts)):
        with pytest.raises(error):
            site.backend.mark_as_done("a", 1)
        assert site.app.AsyncResult("a").state == "PENDING"


@pytest.mark.parametrize(
    ("namespace", "name"),
    [
        (None, "task_publish_retry"),
        (None, "CELERY_TASK_PUBLISH_RETRY"),
        ("CELERY", "CELERY_TASK_PUBLISH_RETRY"),
    ],
)
def test_a_setting_counts_as_given_under_any_name(namespace, name):
    app = Celery(set_as_current=False)
    app.config_from_object(SimpleNamespace(**{name: True}), namespace=namespace)
    assert retries._is_set(app.conf, "task_publish_retry")
    assert not retries._is_set(app.conf, "task_publish_retry_policy")


def test_a_worker_resends_under_one_id_unless_the_caller_or_another_broker_decides(site, worker):
    ids, cause = [], Unavailable("no cluster")

    def send_task(name, task_id=None, **options):
        ids.append(task_id)
        if len(ids) != 3:
            raise OperationalError from cause

    site.app.send_task = send_task
    retries._retry_sends(site.app)
    site.app.send_task("next")
    assert len(ids) == 3 and len(set(ids)) == 1 and ids[0]
    with pytest.raises(OperationalError):
        site.app.send_task("next", retry=False)
    cause = ConnectionError()
    with pytest.raises(OperationalError):
        site.app.send_task("next")
    assert len(ids) == 5


def test_a_generators_parts_read_only_its_size_and_only_until_it_is_known(site):
    names, calls = "abcdefgh", []
    site.start(names, lazy=True)
    site.calls.hook = lambda name, arguments, call: calls.append(name) or call()
    reads = []
    for index, name in enumerate(names):
        if index == 3:
            site.backend.set_chord_size(site.group, len(names))
        calls.clear()
        site.done(name, index, ignore_result=True)
        reads.append([call for call in calls if call.startswith("get")])
    assert reads[:-1] == [["get_many"], ["get"], ["get"], ["get", "get_many"], [], [], []]
    assert site.sent == [list(names.upper())]
