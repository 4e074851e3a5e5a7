"""The undocumented behaviour of taskiq that a worker relies on."""

from __future__ import annotations

from .._shared.hooks import require_use


def check() -> None:
    """Raise `MissingHook` if it has changed."""
    receiver = "taskiq.receiver.receiver:Receiver"
    require_use(f"{receiver}.callback", "pre_execute", "original_func", "post_execute")
    require_use(f"{receiver}.run_task", "reversed", "on_error")
    require_use("taskiq.middlewares.simple_retry_middleware", "labels")
    require_use("taskiq.middlewares.smart_retry_middleware", "delay")
    require_use("taskiq.abc.broker:AsyncBroker.task", "decorator_class")
    require_use("taskiq.decor:AsyncTaskiqDecoratedTask.kiq", "kicker")
