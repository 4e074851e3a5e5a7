"""Queue demo: a worker process is killed while it handles a message.

When the lease expires, the other worker must receive the message with a delivery count of 2.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

import click

from ..local.cluster import LocalCluster
from ..local.launcher import environment

if TYPE_CHECKING:
    from ...clients.queues.queue import Queue

QUEUE = "photos"
VISIBILITY_S = 1.0
WAIT_MAX_S = 8.0


@dataclass
class QueueRun:
    """The worker and count of each delivery, and the redelivery delay."""

    deliveries: list[int] = field(default_factory=list)
    workers: list[int] = field(default_factory=list)
    again_s: float = 0.0
    left: int = -1
    errors: list[str] = field(default_factory=list)

    def guarantees(self) -> dict[str, bool]:
        """Each guarantee and whether it held."""
        return {
            "a dead worker's message was redelivered to the other worker": (
                self.deliveries == [1, 2] and len(set(self.workers)) == 2 and not self.errors
            ),
            "the queue was empty after the ack": self.left == 0,
        }


class Worker:
    """A worker process that reports on its standard output."""

    def __init__(self, number: int, endpoints: list[str]) -> None:
        self.number = number
        self.process = subprocess.Popen(
            [sys.executable, "-P", "-m", __spec__.name, ",".join(endpoints)],
            env=environment(None),
            stdin=subprocess.PIPE,  # the worker exits on EOF
            stdout=subprocess.PIPE,
            text=True,
        )

    def read_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.close()


def play(queue_run: QueueRun, cluster: LocalCluster) -> None:
    """Run the demo, printing each step."""
    click.echo("\nA queue: two worker processes wait for a message.\n")
    with contextlib.ExitStack() as stack:
        workers = [Worker(number, cluster.endpoints) for number in (1, 2)]
        for worker in workers:
            stack.callback(worker.end)
        for worker in workers:
            if worker.read_line() != "ready":
                raise RuntimeError(f"worker {worker.number} did not start")
        client = stack.enter_context(cluster.client(name="demo"))
        _run(queue_run, client.queue(QUEUE, visibility=VISIBILITY_S), workers)


def _run(queue_run: QueueRun, queue: Queue, workers: list[Worker]) -> None:
    lines: SimpleQueue[tuple[Worker, str]] = SimpleQueue()

    def listen(worker: Worker) -> None:
        while line := worker.read_line():
            lines.put((worker, line))

    for worker in workers:
        threading.Thread(target=listen, args=(worker,), daemon=True).start()

    def next_line() -> tuple[Worker, str]:
        try:
            return lines.get(timeout=WAIT_MAX_S)
        except Empty:
            raise TimeoutError(f"no worker said anything for {WAIT_MAX_S:g} s") from None

    queue.put(b"photo-7.jpg")
    first, line = next_line()
    _took(queue_run, first, line)
    click.echo(f"  worker {first.number} takes photo-7.jpg, delivery {queue_run.deliveries[0]}")
    killed_at = time.monotonic()
    first.process.kill()
    click.echo(f"  kill -9 of worker {first.number}, in the middle of it")
    second, line = next_line()
    queue_run.again_s = time.monotonic() - killed_at
    _took(queue_run, second, line)
    click.echo(
        f"  worker {second.number} takes photo-7.jpg, delivery {queue_run.deliveries[1]}, "
        f"{queue_run.again_s:.1f} s later (it was leased for {VISIBILITY_S:g} s)"
    )
    if next_line() != (second, "done"):
        raise RuntimeError(f"worker {second.number} did not acknowledge the message")
    stats = queue.stats()
    queue_run.left = stats["ready"] + stats["delayed"] + stats["leased"]
    click.echo("  and acks it; the queue is empty")


def _took(queue_run: QueueRun, worker: Worker, line: str) -> None:
    word, _, deliveries = line.partition(" ")
    if word != "took":
        raise RuntimeError(f"worker {worker.number} said {line!r}")
    queue_run.workers.append(worker.number)
    queue_run.deliveries.append(int(deliveries))


def main(endpoints: str) -> None:
    """A worker that hangs on every first delivery."""
    from ...clients.sync import Client

    threading.Thread(target=_end_with_the_demo, daemon=True).start()
    with Client(endpoints, name="worker") as client:
        queue = client.queue(QUEUE, visibility=VISIBILITY_S)
        queue.configure(visibility=VISIBILITY_S)  # proves that the cluster is reachable
        print("ready", flush=True)
        for message in queue:
            print("took", message.deliveries, flush=True)
            if message.deliveries == 1:
                threading.Event().wait()
            message.ack()
            print("done", flush=True)


def _end_with_the_demo() -> None:
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1])
