"""A fast worker that dies or freezes keeps only the messages that it has started."""

import contextlib
import signal

import pytest

from coterie.clients.queues import starts

from support.clusters import new_cluster
from support.processes import ended, line, until, user_program

JOBS = 3_000

WORKER = """
import ctypes
from coterie.clients.queues.starts import DirectStarts

def take(*arguments, take=DirectStarts.take):
    global direct
    direct = take(*arguments)
    return direct

def handle(message):
    if direct and int(message.body) > 500 and not failed:
        failed.append(os.write(1, message.body + b"\\n"))
        {failure}

failed = []
DirectStarts.take = take
c = coterie.Client(keys={keys!r})
q = c.queue({name!r})
with q.consume(handle):
    q.join()
"""

ASYNC_WORKER = (
    WORKER.partition("c = coterie")[0]
    + """
import asyncio

async def main():
    q = coterie.AsyncClient(keys={keys!r}).queue({name!r})
    async with q.consume(handle):
        await q.join()

asyncio.run(main())
"""
)

FAILURES = {
    "killed": "signal.raise_signal(signal.SIGKILL)",
    "stopped": "signal.raise_signal(signal.SIGSTOP)",
    "holds the GIL": "ctypes.PyDLL(None).sleep(60)",
}


def numbered(count=JOBS):
    return [b"%d" % number for number in range(count)]


def check_failing_workers(cluster, client, name, keys=None, program=WORKER):
    """The workers fail one after another, and then share the wait for the recall."""
    running = {}
    with contextlib.ExitStack() as stack:
        for kind, failure in FAILURES.items():
            queue = client.queue(f"{name}/{kind}", visibility=600)
            queue.put_many(numbered())
            source = program.format(name=queue.name, failure=failure, keys=keys)
            worker = user_program(cluster.endpoints, source)
            stack.callback(ended, worker)
            stack.callback(worker.kill)
            running[queue] = int(line(worker))
        for queue, last in running.items():
            received = {}
            while len(received) < JOBS - last - 1:
                messages = queue.get_many(1_000, timeout=30)
                received.update((int(message.body), message.deliveries) for message in messages)
                queue.ack_many(messages)
            assert received == dict.fromkeys(range(last + 1, JOBS), 1), queue.name
            stats = queue.stats()
            assert (stats["ready"], stats["delivered"]) == (0, JOBS)


@pytest.mark.slow
def test_only_the_messages_that_never_ran_are_recalled(cluster, watcher, name):
    check_failing_workers(cluster, watcher, name)


@pytest.mark.slow
def test_the_same_holds_with_keys(name):
    with new_cluster(1, keys=True) as cluster, cluster.client() as client:
        check_failing_workers(cluster, client, name, str(cluster.keys))


@pytest.mark.slow
def test_a_poison_is_counted_when_it_is_taken_directly(cluster, watcher, name):
    def fail(message):
        deliveries.append(message.deliveries)
        message.nack()

    deliveries = []
    queue = watcher.queue(name, visibility=1.0, max_deliveries=2)
    queue.put_many(numbered())
    source = WORKER.format(name=name, failure=FAILURES["killed"], keys=None)
    code, poison, _ = ended(user_program(cluster.endpoints, source))
    assert code == -signal.SIGKILL
    with queue.consume(lambda message: int(message.body) == int(poison) and fail(message)):
        queue.join()
    assert [int(letter.body) for letter in queue.dead_letters()] == [int(poison)]
    assert deliveries == [2]


@pytest.mark.slow
def test_a_worker_that_resumes_runs_none_of_the_recalled_messages(cluster, watcher, name):
    queue = watcher.queue(name, visibility=600)
    queue.put_many(numbered())
    source = WORKER.format(name=name, failure=FAILURES["stopped"], keys=None)
    source = source.replace("    if direct", "    failed and print(message.body)\n    if direct")
    worker = user_program(cluster.endpoints, source)
    try:
        left = JOBS - int(line(worker)) - 1
        while left > 0:
            messages = queue.get_many(1_000, timeout=30)
            queue.ack_many(messages)
            left -= len(messages)
    finally:
        worker.send_signal(signal.SIGCONT)
        outcome = ended(worker)
    assert outcome == (0, "", "")


@pytest.mark.slow
def test_a_worker_takes_messages_directly_again_after_a_restart(name, monkeypatch):
    def take(*arguments, take=starts.DirectStarts.take):
        lease = take(*arguments)
        taken.extend([lease] if lease else [])
        return lease

    def takes_directly():
        taken.clear()
        queue.put_many(numbered(200))
        queue.join()
        return taken

    taken = []
    monkeypatch.setattr(starts.DirectStarts, "take", take)
    monkeypatch.setattr(starts, "RECONNECT_S", 0.2)
    with new_cluster(1) as cluster, cluster.client(timeout=30) as client:
        queue = client.queue(name)
        with queue.consume(lambda message: None):
            until(takes_directly, "it takes messages directly")
            cluster.kill(0)
            cluster.restart(0)
            until(takes_directly, "it has connected again")


@pytest.mark.slow
def test_an_async_worker_keeps_only_the_messages_that_it_has_started(cluster, watcher, name):
    check_failing_workers(cluster, watcher, name, program=ASYNC_WORKER)
