"""A worker refuses to start without a private hook of Celery or kombu, which would go unused."""

import inspect
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import celery
import pytest
from celery.app.amqp import AMQP
from celery.result import AsyncResult
from celery.worker import control, strategy
from celery.worker.request import Request
from celery.worker.worker import WorkController

from coterie.clients.contrib._shared.hooks import MissingHook, require_use
from coterie.clients.contrib.celery import backend, retries, transport
from coterie.clients.contrib.celery.worker import hooks, revocations, starting

from support.renames import rename_in_file


@pytest.fixture
def app():
    with celery.Celery(broker="memory://", set_as_current=False) as app:
        yield app


def check(app):
    hooks.check(app)
    starting.check(app)


@pytest.mark.parametrize("settings", [{}, {"CELERY_ACKS_LATE": True}], ids=["new", "old"])
def test_the_installed_version_has_all_hooks(app, settings):
    app.config_from_object(settings)
    check(app)
    require_use("celery.result:AsyncResult", "_cache")
    require_use("celery.beat:Scheduler.tick", "_heap")


@pytest.mark.parametrize("ours", [backend.Backend, transport.Channel])
def test_each_overridden_private_method_is_checked(ours):
    private = {name for name in vars(ours) if name[0] == "_" != name[1]}
    overridden = {name for name in private if hasattr(ours.__base__, name)}
    assert overridden and overridden <= {one for names in hooks.REPLACED.values() for one in names}


RENAMES = [
    *((owner.partition(":")[0], one) for owner, names in hooks.REPLACED.items() for one in names),
    ("celery.worker.strategy", "on_task_request"),
    ("celery.worker.control", "add_task_queue"),
    ("celery.app.task", "send_task"),
    ("celery.app.base", "send_task_message"),
    ("celery.app.base", "_tasks"),
    ("kombu.connection", "max_retries"),
]
REMOVALS = [(Request, "_context"), (AsyncResult, "_maybe_set_cache")]
if celery.VERSION >= (5, 7):
    REMOVALS += [(Request, "_success_was_stored"), (AMQP, "_retry_publish")]
    REMOVALS += [(WorkController, "wait_for_soft_shutdown")]


@pytest.mark.parametrize(("module", "name"), RENAMES)
def test_a_hook_that_its_caller_no_longer_uses_is_named(app, monkeypatch, module, name):
    rename_in_file(monkeypatch, module, name)
    with pytest.raises(MissingHook, match=name):
        check(app)


@pytest.mark.parametrize(("owner", "name"), REMOVALS)
def test_a_hook_that_is_gone_is_named(app, monkeypatch, owner, name):
    monkeypatch.delattr(owner, name)
    with pytest.raises(MissingHook, match=name):
        check(app)


@pytest.mark.parametrize("name", ["accept_callback", "callback", "error_callback"])
def test_a_wrapped_callback_is_noticed(app, monkeypatch, name):
    def wrapping(base, task, pool, *args, create=strategy.create_request_cls, **options):
        def apply(*args, **options):
            pool.apply_async(*args, **options | {name: partial(options[name])})

        return create(base, task, SimpleNamespace(apply_async=apply), *args, **options)

    monkeypatch.setattr(strategy, "create_request_cls", wrapping)
    with pytest.raises(MissingHook, match=f"as {name}"):
        check(app)


def test_a_request_is_found_if_its_own_class_wraps_a_callback():
    request = Request.__new__(Request)
    options = {"accept_callback": partial(request.on_accepted), "callback": request.on_success}
    assert starting._request_of(options) is request


def test_other_arguments_are_noticed(app, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(MissingHook, match="send_task"):
        patch.setattr(celery.Celery, "send_task", lambda self, name, task_id: None)
        check(app)
    monkeypatch.setattr(control, "revoke", lambda state, task_ids: None)
    with pytest.raises(MissingHook, match="revoke"):
        check(app)


def test_another_order_of_the_settings_is_noticed(app):
    app.conf.get("task_acks_late")
    app.conf.maps.reverse()
    with pytest.raises(MissingHook, match="Settings"):
        hooks.check(app)


def test_the_task_id_is_where_we_look_for_it():
    arguments = list(inspect.signature(celery.Celery.send_task).parameters)[1:]
    assert arguments.index("task_id") == retries.TASK_ID_POSITION


def test_a_command_that_a_program_registers_during_the_start_is_wrapped(app, monkeypatch):
    monkeypatch.setattr(control.Panel, "data", dict(control.Panel.data))
    monkeypatch.setattr(revocations, "_wrap_commands", revocations._wrap_commands.__wrapped__)
    monkeypatch.setattr(revocations.scheduled, "install", lambda: None)
    revocations.install(app)
    control.Panel.data["revoke"] = lambda panel, task_id: "own"
    revoked = []
    worker = SimpleNamespace(connection=app.connection())
    revocations.Revocations(worker).start(worker)
    worker.coterie_sweepers = [SimpleNamespace(on_revoked=revoked.extend)]
    assert control.Panel.data["revoke"](SimpleNamespace(consumer=worker), task_id="a") == "own"
    assert revoked == ["a"]


WORKER = """
import celery.worker.request, coterie.clients.contrib.celery
del celery.worker.request.Request._context
celery.Celery(broker="coterie://127.0.0.1:1").worker_main(["worker", "-P", "solo"])
"""


@pytest.mark.slow
def test_a_worker_exits_without_a_hook():
    ended = subprocess.run([sys.executable, "-c", WORKER], capture_output=True, timeout=60)
    assert ended.returncode == 1
    assert b"Request._context is missing. Upgrade both, or install" in ended.stderr
