"""OpenTelemetry spans of real calls."""

import asyncio
import queue
from contextvars import copy_context
from functools import partial

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import coterie
from coterie.clients.contrib import otel

from support.switches import ctrl_c


@pytest.fixture(scope="module")
def c(cluster):
    with cluster.client(timeout=30) as client:
        yield client


@pytest.fixture
def jobs(c, name):
    yield c.queue(name)
    c.queue(name).delete()


@pytest.fixture
def provider():
    provider = TracerProvider(shutdown_on_exit=False)
    otel.instrument(provider)
    yield provider
    otel.uninstrument()


@pytest.fixture
def spans(provider):
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    yield exporter.get_finished_spans
    assert not any("secret" in span.to_json() for span in exporter.get_finished_spans())
    assert not otel._processing


def names(spans):
    return [span.name.split()[0] for span in spans()]


CALLS = [
    *["lock.acquire", "lock.release"] * 2, "semaphore.acquire", "semaphore.release",
    "transaction.lock", "transaction.end", "cache.set", "cache.get", "cache.get", "queue.empty",
]  # fmt: skip


def sync_calls(c, name):
    for lock in (c.lock(name), c.rlock(name), c.semaphore(name, 1)):
        with lock:
            pass
    with c.transaction() as transaction:
        transaction.lock(name)
    cache = c.cache(name, near=10)
    cache["secret"] = b"secret"
    assert cache["secret"] == cache.get("secret") == b"secret"
    assert c.queue(name).empty()


async def async_calls(cluster, name):
    async with cluster.async_client(timeout=30) as c:
        for lock in (c.lock(name), c.rlock(name), c.semaphore(name, 1)):
            async with lock:
                pass
        async with c.transaction() as transaction:
            await transaction.lock(name)
        cache = c.cache(name)
        await cache.set("secret", b"secret")
        assert await asyncio.gather(cache.get("secret"), cache.get("x")) == [b"secret", None]
        assert await c.queue(name).empty()


@pytest.mark.parametrize("sync", [True, False])
def test_each_call_is_one_child_span(cluster, c, name, provider, spans, sync):
    with provider.get_tracer("app").start_as_current_span("request") as request:
        sync_calls(c, name) if sync else asyncio.run(async_calls(cluster, name))
        assert names(spans) == CALLS
        assert all(span.parent == request.context and span.status.is_ok for span in spans())
    assert spans()[0].attributes == {"coterie.lock.name": name, "coterie.acquired": True}


@pytest.mark.parametrize("sync", [True, False])
def test_a_handler_continues_the_producers_trace(cluster, jobs, spans, sync):
    seen = queue.Queue()

    def handler(message):
        seen.put((trace.get_current_span(), message.headers["own"]))

    async def run():
        async with cluster.async_client(timeout=30) as c:
            await c.queue(jobs.name).put_many([b"secret"], headers={"own": "secret"})
            async with c.queue(jobs.name).consume(handler):
                return await asyncio.to_thread(seen.get, timeout=30)

    if sync:
        jobs.put(b"secret", headers={"own": "secret"})
        with jobs.consume(handler):
            current, header = seen.get(timeout=30)
    else:
        current, header = asyncio.run(run())
    assert names(spans)[:4] == ["send", "receive", "ack", "process"]
    send, receive, ack, process = spans()[:4]
    assert header == "secret"
    assert current.context == process.context == ack.parent
    assert process.context.trace_id == send.context.trace_id
    assert process.parent.span_id == receive.links[0].context.span_id == send.context.span_id


def test_only_batch_calls_have_a_message_count(jobs, spans):
    single = jobs.put(b"")
    jobs.get(timeout=30)
    jobs.put_many([b""])
    jobs.get_many(5, timeout=30)
    keys = ("messaging.message.id", "messaging.batch.message_count")
    found = [tuple(map(span.attributes.get, keys)) for span in spans()]
    assert found == [(single, None), (single, None), (None, 1), (None, 1)]


def test_process_links_to_the_producer_and_the_surrounding_span(jobs, provider, spans):
    jobs.put_many([b"", b""])
    with jobs.get(timeout=30):
        pass
    with provider.get_tracer("app").start_as_current_span("poll") as poll, jobs.get(timeout=30):
        pass
    send = spans()[0].context.span_id
    processes = [span for span in spans() if span.name.startswith("process")]
    links = [[link.context.span_id for link in span.links] for span in processes]
    assert links == [[send], [send, poll.context.span_id]]
    assert [span.parent.span_id for span in processes] == [send, send]


def test_failures_record_only_their_type(c, jobs, spans):
    with pytest.raises(coterie.Empty):
        jobs.get_nowait()
    with pytest.raises(RuntimeError):
        c.lock(jobs.name).release()
    jobs.put(b"", headers={"traceparent": "malformed"})
    with pytest.raises(ValueError, match="secret"), jobs.get() as message, message:
        raise ValueError("secret")
    failed = [span.attributes["error.type"] for span in spans() if not span.status.is_ok]
    assert failed == ["RuntimeError", "ValueError"]
    assert trace.get_current_span() is trace.INVALID_SPAN


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_ctrl_c_at_any_step_keeps_the_depth_of_a_traced_rlock(c, name, provider):
    otel.instrument(trace.NoOpTracerProvider())  # Ctrl-C can leave the SDK's own locks held
    lock = c.rlock(name)

    def reenter():
        with lock:
            pass

    with lock as grant, lock:
        step = 0
        while ctrl_c(partial(copy_context().run, reenter), step):
            assert grant._holder.depth == 2
            step += 1
    assert step > 100


@pytest.mark.slow
def test_a_fast_worker_has_all_spans_of_each_message(jobs, spans):
    jobs.put_many([b"secret"] * 600)
    with jobs.consume(lambda message: None):
        jobs.join()
    for operation in ("receive", "process", "ack"):
        own = [span for span in spans() if span.name == f"{operation} {jobs.name}"]
        assert len({span.attributes.get("messaging.message.id") for span in own} - {None}) == 600


def test_a_handler_with_a_time_limit_may_have_its_own_block(jobs, spans, caplog):
    seen = []

    def handler(message):
        with message:
            seen.append(trace.get_current_span().attributes["messaging.message.id"])

    ids = jobs.put_many([b"secret"] * 2)
    with jobs.consume(handler, time_limit=60):
        jobs.join()
    assert seen == ids
    assert "Failed to detach" not in caplog.text


def test_calls_about_failures_have_spans(jobs, spans):
    assert (jobs.retrying(), jobs.dead_causes(), jobs.discard([])) == ([], {}, 0)
    assert names(spans) == ["queue.retrying", "queue.dead_causes", "queue.discard"]


def test_calls_about_jobs_have_spans(jobs, spans):
    jobs.put(b"old", key="k")
    newer = jobs.put(b"new", key="k", if_exists="replace")
    assert jobs.find(key="k").id == newer and jobs.delayed() == []
    assert jobs.reschedule(key="k", delay=60) == jobs.cancel(key="k") == 1
    assert [jobs.schedule("s", b"", every=60)] == jobs.schedules() and jobs.unschedule("s")
    calls = ["find", "delayed", "reschedule", "cancel", "schedule", "schedules", "unschedule"]
    assert names(spans)[2:] == [f"queue.{call}" for call in calls]
    assert spans()[1].attributes["messaging.message.id"] == newer


def test_a_retry_has_a_span(jobs, spans):
    jobs.put(b"secret")
    jobs.get(timeout=10).retry(b"secret again")
    assert names(spans)[-1] == "retry"
