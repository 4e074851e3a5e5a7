"""The undocumented behaviour of Dramatiq that a worker relies on."""

from __future__ import annotations

import functools

from .._shared.hooks import require_use


@functools.cache
def check() -> None:
    """Raise `MissingHook` if Dramatiq has renamed or moved a signal that the broker follows."""
    worker = "dramatiq.worker"
    require_use(f"{worker}:Worker.start", "emit_before", "worker_boot", "_add_worker")
    require_use(f"{worker}:Worker.stop", "emit_before", "worker_shutdown", "consumers")
    require_use(worker, "emit_after", "consumer_thread_boot", "consume")
    require_use(worker, "emit_after", "worker_thread_boot", "process_message")
    require_use(worker, "emit_before", "process_message", "get_actor", "emit_after", "skip_message")
    require_use(worker, "emit_before", "nack", "emit_before", "ack")
    require_use("concurrent.futures.thread", "Thread", "start")  # for threads.py
