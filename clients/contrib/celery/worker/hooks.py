# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""The private hooks of Celery and kombu that a worker relies on. starting.py checks the pool's."""

from __future__ import annotations

from typing import Any

from celery import VERSION

from ..._shared.hooks import MissingHook, require, require_use

REPLACED = {
    "celery.backends.base:KeyValueStoreBackend": [
        *("_store_result", "_set_with_state", "_get_task_meta_for"),
        *("_save_group", "_restore_group"),
    ],
    "kombu.transport.virtual.base:Channel": ["_new_queue", "_has_queue", "_size", "_purge", "_put"],
    "celery.worker.consumer.gossip:Gossip": ["compatible_transports"],
    "celery.worker.consumer.mingle:Mingle": ["compatible_transports", "send_hello"],
}
"""What the adapter overrides or patches. The module of each class must still use these names."""
if VERSION >= (5, 7):
    REPLACED["celery.backends.base:Backend"] = ["_fail_chain"]
    REPLACED["celery.worker.request:Request"] = ["_success_was_stored"]


def check(app: Any) -> None:
    """Raise `MissingHook` if one is gone."""
    for owner, names in REPLACED.items():
        for name in names:
            require(f"{owner}.{name}")
            require_use(owner.partition(":")[0], name)
    for name in ("_lookup", "_inplace_augment_message", "_get_message_priority"):
        require(f"kombu.transport.virtual.base:Channel.{name}")
    require("celery.worker.request:Request._context")
    require("celery.result:AsyncResult._maybe_set_cache")
    if VERSION >= (5, 7):
        require("celery.app.amqp:AMQP._retry_publish")
    if VERSION >= (5, 5):
        require("celery.worker.worker:WorkController.wait_for_soft_shutdown")
        require_use("celery.apps.worker", "wait_for_soft_shutdown")
    require_use("celery.app.base:Celery.send_task", "send_task_message", "AsyncResult")
    require_use("celery.app.base:Celery", "_tasks")
    _check_commands()
    _check_retries(app)


def _check_commands() -> None:
    require("celery.worker.control:revoke", "state", "task_id")
    require("celery.worker.control:terminate", "state", "signal", "task_id")
    require("celery.worker.consumer.consumer:Consumer.add_task_queue")
    require_use("celery.worker.control:add_consumer", "add_task_queue")
    require_use("celery.worker.pidbox", "Panel", "data")
    for name in ("revoke", "terminate", "scheduled", "dump_schedule"):
        if name not in require("celery.worker.control:Panel.data"):
            raise MissingHook("celery.worker.control:Panel.data", f"lacks the command {name}")


def _check_retries(app: Any) -> None:
    before_id = "self", "name", "args", "kwargs", "countdown", "eta"
    require("celery.app.base:Celery.send_task", *before_id, "task_id")
    require_use("celery.app.task:Task.apply_async", "send_task")
    require_use("celery.app.task:Task.retry", "Reject")
    require_use("kombu.connection:Connection", "transport_options", "max_retries")
    if not require("kombu.connection:Connection").__dictoffset__:
        raise MissingHook("kombu.connection:Connection", "no longer takes new attributes")
    conf = app.conf
    try:
        last = type(conf)({}, conf.maps[-1:], keys=conf._keys)
        last["task_publish_retry_policy"]
    except (AttributeError, KeyError, TypeError) as error:
        raise MissingHook("celery.app.utils:Settings", "keeps its defaults elsewhere") from error
