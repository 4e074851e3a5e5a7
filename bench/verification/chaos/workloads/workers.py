"""Workers workload: kills a consumer's process while its acks are in flight.

In each cycle a worker starts on a new queue and is killed at a random job. The client then drains
the queue. Every job must have run, and few of them both before and after the kill.

A kill from outside may find no ack in flight. So every other one is *aimed*: the worker kills
itself at the first job from that one on at which it has unconfirmed acks.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from .....clients.aio import AsyncClient
from .....clients.errors import CoterieError, Empty
from .....clients.queues.acks import UNCONFIRMED_MAX, UnconfirmedAcks
from .....clients.queues.queue import AsyncQueue
from .....clients.sync import Client
from ...histories.history import Record
from ...histories.queues import Violation
from ...histories.store_losses import Loss
from .base import CheckResult, Work, Workload
from .checking import FAILURES_MAX, outcomes, pictures

JOBS = 1_000
VISIBILITY_S = 1.0
VISIBILITY_DELAYS = 20
"""Link delays that are added to it. Each redelivered job waits for its ack, which is slow."""

POLL_S = 0.25
REST_S = 1.0
FAILED_ACK = b"failed"
"""A worker prints this for each failure that its client reports. Those have left the window."""

CAUGHT = b"caught"
"""A worker prints this before it kills itself."""


class WorkersWorkload(Workload):
    async_only = True
    shows_recovery = False  # A cycle takes about 10 s, even without faults.

    async def work(self, work: Work) -> None:
        if work.task or work.config.part:
            return
        visibility = VISIBILITY_S + VISIBILITY_DELAYS * work.config.mix.delay_s
        for cycle in itertools.count():
            if not work.running:
                return
            name = f"chaos/{work.config.name}/{work.config.round}/{cycle}"
            queue = work.queue(name, visibility, max_deliveries=1_000)
            with contextlib.suppress(CoterieError):
                await _run_cycle(work, queue, aimed=cycle % 2 == 0)
            with contextlib.suppress(CoterieError):
                await queue.delete()
            await work.rest(REST_S)

    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        checked = CheckResult(operations=len(records), counts=outcomes(records))
        cycles: list[Any] = [record for record in records if record.outcome == "done"]
        checked.keys = len(cycles)
        caught = sum(map(_caught_acks, cycles))
        checked.reached = {"workers killed with acks in flight": caught}
        aimed = [cycle for cycle in cycles if cycle.arguments["aimed"]]
        if aimed and not caught:
            text = f"none of {len(cycles)} kills caught an ack in flight, so nothing was tested"
            checked.failures += pictures(aimed[0].key, [Violation("untested", text, aimed[:1])])
        for cycle in cycles:
            checked.failures += pictures(cycle.key, _violations(cycle))
        del checked.failures[FAILURES_MAX:]
        return checked


def _caught_acks(cycle: Any) -> bool:
    return bool(cycle.result["caught"] or cycle.result["repeated"] > cycle.arguments["handlers"])


def _violations(cycle: Any) -> list[Violation]:
    result = cycle.result
    most = UNCONFIRMED_MAX + cycle.arguments["handlers"] + result["failed_acks"]
    violations = []
    if result["lost"]:
        violations.append(Violation("lost", f"{result['lost']} jobs never ran", [cycle]))
    if result["repeated"] > most:
        text = f"{result['repeated']} finished jobs ran again, and the bound is {most}"
        violations.append(Violation("redelivered", text, [cycle]))
    return violations


async def _run_cycle(work: Work, queue: AsyncQueue, *, aimed: bool) -> None:
    jobs = [b"%d" % number for number in range(JOBS)]
    await queue.put_many(jobs)
    api = work.source.choice(("sync", "async"))
    handlers = work.source.choice((1, 1, 4))
    record = work.begin(queue.name, "kill", api=api, handlers=handlers, aimed=aimed)
    printed = await _run_worker(work, queue.name, api, handlers, aimed=aimed)
    drained = await _drain(work, queue)
    if drained is not None:
        result: dict[str, Any] = {
            "lost": len(set(jobs) - drained - set(printed)),
            "repeated": len(drained.intersection(printed)),
            "failed_acks": printed.count(FAILED_ACK),
            "caught": CAUGHT in printed,
        }
        work.log.done(record, result)


async def _run_worker(
    work: Work, queue: str, api: str, handlers: int, *, aimed: bool
) -> list[bytes]:
    """Return the lines that it printed before it was killed."""
    aim_from = work.source.randrange(1, JOBS // 2) if aimed else JOBS
    kill_at = JOBS if aimed else work.source.randrange(1, JOBS)
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-c", f"from {__name__} import main; main()"),
        *(",".join(work.config.endpoints), queue, api, str(handlers), str(aim_from)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert worker.stdout is not None
    printed = b""
    try:
        while work.running and printed.count(b"\n") < kill_at and not worker.stdout.at_eof():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    printed += await worker.stdout.read(1 << 16)
    finally:
        with contextlib.suppress(ProcessLookupError):
            worker.kill()
    printed += await worker.stdout.read()
    await worker.wait()
    return printed.split()


async def _drain(work: Work, queue: AsyncQueue) -> set[bytes] | None:
    """Return the remaining jobs, or None if the round ends first."""
    drained: set[bytes] = set()
    while work.running:
        with contextlib.suppress(CoterieError):
            try:
                messages = await queue.get_many(JOBS, POLL_S)
            except Empty:
                stats = await queue.stats()
                if not stats["ready"] + stats["delayed"] + stats["leased"]:
                    return drained
            else:
                drained.update(message.body for message in messages)
                await queue.ack_many(messages)
    return None


def main() -> None:
    """The worker's process. It ends with its parent."""
    endpoints, queue, api, handlers, aim_from = sys.argv[1:]
    handle = partial(_run_job, int(aim_from))
    if api == "sync":
        threading.excepthook = _print_failure
        client = Client(endpoints)
        client.queue(queue).consume(handle, concurrency=int(handlers))
    else:
        consuming = _consume(endpoints, queue, handle, int(handlers))
        threading.Thread(target=asyncio.run, args=(consuming,), daemon=True).start()
    sys.stdin.read()
    os._exit(0)


async def _consume(
    endpoints: str, queue: str, handle: Callable[[Any], None], handlers: int
) -> None:
    asyncio.get_running_loop().set_exception_handler(_print_failure)
    async with AsyncClient(endpoints) as client:
        await client.queue(queue).consume(handle, concurrency=handlers).join()


def _run_job(aim_from: int, message: Any) -> None:
    os.write(1, message.body + b"\n")
    if int(message.body) >= aim_from and message._channel.driver.state(UnconfirmedAcks).pending:
        os.write(1, CAUGHT + b"\n")
        signal.raise_signal(signal.SIGKILL)


def _print_failure(*details: object) -> None:
    os.write(1, FAILED_ACK + b"\n")
