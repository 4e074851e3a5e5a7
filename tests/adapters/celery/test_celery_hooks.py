"""The private hooks of Celery and kombu still exist. A renamed one would be silently unused."""

import inspect

import celery
import pytest
from celery.backends import base
from celery.beat import Scheduler
from celery.result import AsyncResult
from celery.worker.consumer import Gossip, Mingle
from celery.worker.request import Request
from kombu.transport import virtual

from coterie.clients.contrib.celery import retries

HOOKS = [
    (base.Backend, "_store_result"),
    (base.Backend, "_get_task_meta_for"),
    (base.Backend, "_save_group"),
    (base.Backend, "_restore_group"),
    (base.BaseKeyValueStoreBackend, "_set_with_state"),
    (virtual.Channel, "_has_queue"),
    (virtual.Channel, "_size"),
    (virtual.Channel, "_purge"),
    (virtual.Channel, "_put"),
    (AsyncResult, "_cache"),
    (Scheduler, "_heap"),
    (Gossip, "compatible_transports"),
    (Mingle, "compatible_transports"),
    (Mingle, "send_hello"),
    (Request, "_context"),
]
if celery.VERSION >= (5, 7):
    HOOKS += [(Request, "_success_was_stored"), (base.Backend, "_fail_chain")]


@pytest.mark.parametrize(("owner", "name"), HOOKS, ids=lambda one: getattr(one, "__name__", one))
def test_the_library_uses_the_hook(owner, name):
    assert f"self.{name}" in inspect.getsource(inspect.getmodule(owner))


def test_celery_retries_a_callback_for_us_since_5_7():
    amqp = celery.Celery(set_as_current=False).amqp
    assert hasattr(amqp, "_retry_publish") == (celery.VERSION >= (5, 7))


def test_the_task_id_is_where_we_look_for_it():
    arguments = list(inspect.signature(celery.Celery.send_task).parameters)[1:]
    assert arguments.index("task_id") == retries.TASK_ID_POSITION
