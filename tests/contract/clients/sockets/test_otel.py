"""OpenTelemetry spans of real calls."""

import subprocess
import sys

import pytest
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

import coterie
from coterie.clients.contrib import otel

from support.processes import until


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


@pytest.mark.parametrize(
    ("size", "headers"),
    [
        (0, {str(n): "" for n in range(64)}),
        (0, {"a": "x" * 16_383}),
        (0, {"traceparent": "own"}),
        (1 << 20, {}),
    ],
)
def test_context_yields_to_limits_and_own_headers(jobs, provider, size, headers):
    jobs.put_many([bytes(size)] * 4, headers=headers)
    assert jobs.get().headers == headers


def interrupt_once(provider, hook, prefix):
    pending = [KeyboardInterrupt]

    def interrupt(self, span, **_):
        if span.name.startswith(prefix) and pending:
            raise pending.pop()

    provider.add_span_processor(type("Interrupter", (SpanProcessor,), {hook: interrupt})())


@pytest.mark.parametrize("hook", ["on_start", "on_end"])
@pytest.mark.parametrize("span", ["lock.acquire", "lock.release", "receive"])
def test_an_interrupt_in_the_sdk_leaves_nothing_held(c, jobs, provider, hook, span):
    jobs.configure(visibility=3600)
    jobs.put(b"")
    interrupt_once(provider, hook, span)
    with pytest.raises(KeyboardInterrupt), c.lock(jobs.name):
        jobs.get().release()
    # An interrupted release ends in the background, and a read can overtake it.
    until(lambda: not c.lock(jobs.name).locked(), "the release")
    assert jobs.get(timeout=30).deliveries == 1


def test_an_interrupt_in_the_sdk_releases_the_message_being_entered(jobs, provider):
    jobs.configure(visibility=3600)
    jobs.put(b"")
    interrupt_once(provider, "on_start", "process")
    with pytest.raises(KeyboardInterrupt), jobs.get():
        pass
    assert jobs.get(timeout=30).deliveries == 1


def test_uninstrument_restores_the_methods(jobs):
    before = dict(vars(coterie.Lock))
    for _ in range(2):
        otel.instrument(TracerProvider(shutdown_on_exit=False))
    otel.uninstrument()
    assert vars(coterie.Lock) == before
    jobs.put(b"")
    assert jobs.get().headers == {}


def test_every_listed_method_exists():
    for _, _, _, operations in otel.CALLS:
        classes = [owner for row in otel.CALLS if row[3] is operations for owner in row[1:3]]
        assert operations.keys() <= {name for owner in classes for name in vars(owner)}


def test_only_tracing_imports_opentelemetry():
    code = (
        "import sys, coterie; coterie.Client, coterie.AsyncClient\n"
        "assert 'opentelemetry' not in sys.modules\n"
        "sys.modules['opentelemetry'] = None\n"
        "import coterie.clients.contrib.otel"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd="/")
    assert run.stderr.endswith("pip install 'coterie[otel]'\n")
