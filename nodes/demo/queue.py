"""Queue demo: a worker process is killed while it handles a message.

When the lease expires, the other worker must receive the message with a delivery count of 2.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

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


async def play(queue_run: QueueRun, cluster: LocalCluster, write: Callable[[str], object]) -> None:
    """Run the demo, printing each step."""
    await asyncio.to_thread(_play, queue_run, cluster, write)


def _play(queue_run: QueueRun, cluster: LocalCluster, write: Callable[[str], object]) -> None:
    write("\nA queue: two worker processes wait for a message.\n\n")
    try:
        with contextlib.ExitStack() as stack:
            workers = [Worker(number, cluster.endpoints) for number in (1, 2)]
            for worker in workers:
                stack.callback(worker.end)
            for worker in workers:
                if worker.read_line() != "ready":
                    raise RuntimeError(f"worker {worker.number} did not start")
            client = stack.enter_context(cluster.client(name="demo"))
            _run(queue_run, client.queue(QUEUE, visibility=VISIBILITY_S), workers, write)
    except Exception as error:
        queue_run.errors.append(f"the queue: {error!r}")
        write(f"  {error!r}\n")


def _run(
    queue_run: QueueRun, queue: Queue, workers: list[Worker], write: Callable[[str], object]
) -> None:
    said: list[tuple[Worker, str]] = []
    heard = threading.Condition()

    def listen(worker: Worker) -> None:
        while line := worker.read_line():
            with heard:
                said.append((worker, line))
                heard.notify()

    for worker in workers:
        threading.Thread(target=listen, args=(worker,), daemon=True).start()

    def hear() -> tuple[Worker, str]:
        with heard:
            if not heard.wait_for(lambda: said, WAIT_MAX_S):
                raise TimeoutError(f"no worker said anything for {WAIT_MAX_S:g} s")
            return said.pop(0)

    queue.put(b"photo-7.jpg")
    first, line = hear()
    _took(queue_run, first, line)
    write(f"  worker {first.number} takes photo-7.jpg, delivery {queue_run.deliveries[0]}\n")
    killed_at = time.monotonic()
    first.process.kill()
    write(f"  kill -9 of worker {first.number}, in the middle of it\n")
    second, line = hear()
    queue_run.again_s = time.monotonic() - killed_at
    _took(queue_run, second, line)
    write(
        f"  worker {second.number} takes photo-7.jpg, delivery {queue_run.deliveries[1]}, "
        f"{queue_run.again_s:.1f} s later (it was leased for {VISIBILITY_S:g} s)\n"
    )
    if hear() != (second, "done"):
        raise RuntimeError(f"worker {second.number} did not acknowledge the message")
    stats = queue.stats()
    queue_run.left = stats["ready"] + stats["delayed"] + stats["leased"]
    write("  and acks it; the queue is empty\n")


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
