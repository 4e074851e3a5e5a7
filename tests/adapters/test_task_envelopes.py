"""The decoder of tasks, on what the frameworks' own encoders write."""

import itertools
import json
import pickle
import subprocess
import sys

import msgspec
import pytest

from coterie.clients.queues.tasks.envelopes import Task, decode

from support.worker_sites import framework_of

NAME = "tasks.sync_crm"


def celery_body(args=(), kwargs=None, protocol=2, **options):
    celery = pytest.importorskip("celery")
    with celery.Celery(broker="memory://", set_as_current=False) as app:
        app.conf.task_protocol = protocol
        app.send_task(NAME, args, kwargs, task_id="id-1", queue="envelopes", **options)
        with app.connection() as connection:
            return json.dumps(connection.default_channel._get("envelopes")).encode()


def dramatiq_body(args=(), kwargs=None, **options):
    dramatiq = pytest.importorskip("dramatiq")
    return dramatiq.Message("default", NAME, args, kwargs or {}, options, "id-1").encode()


def taskiq_body(args=(), kwargs=None, **labels):
    taskiq = pytest.importorskip("taskiq")
    message = taskiq.TaskiqMessage(
        task_id="id-1", task_name=NAME, labels=labels, args=args, kwargs=kwargs or {}
    )
    return taskiq.InMemoryBroker().formatter.dumps(message).message


def django_record(args=(), kwargs=None, **fields):
    framework_of("django")
    from coterie.clients.contrib.django_tasks.records import Record

    call = {"path": NAME, "args": list(args), "kwargs": kwargs or {}}
    return Record(id="id-1", queue_name="default", priority=0, run_after=None, **call, **fields)


def django_body(*call, **fields):
    return django_record(*call, **fields).encode()


BODIES = {
    "celery": celery_body,
    "dramatiq": dramatiq_body,
    "taskiq": taskiq_body,
    "django": django_body,
}


@pytest.mark.parametrize("framework", BODIES)
@pytest.mark.parametrize(
    ("args", "kwargs", "arguments"),
    [
        ((), {}, ""),
        (("acme",), {}, "'acme'"),
        ((), {"full": True}, "full=True"),
        ((1, [None]), {"a": {"b": 1, "c": "x, 'y': "}, "d": "é"}, None),
    ],
)
def test_a_task_reads_as_its_call(framework, args, kwargs, arguments):
    task = decode(BODIES[framework](args, kwargs), {})
    assert task[:4] == (framework, "id-1", None, NAME)
    if arguments is None:  # Celery quotes in its own way.
        assert task.call.startswith(f"{NAME}(1, [None], a={{'b': 1, 'c': ")
        assert task.call.endswith("}, d='é')") and "y=" not in task.call
    else:
        assert task.call == f"{NAME}({arguments})"


def test_a_task_has_the_key_that_its_sender_gave():
    option = {"coterie_key": "crm/acme"}
    bodies = celery_body(headers=option), dramatiq_body(**option), taskiq_body(**option)
    assert {decode(one, {}).key for one in (*bodies, django_body(key="crm/acme"))} == {"crm/acme"}


def test_only_a_users_text_counts_as_the_key_of_a_message():
    assert decode(dramatiq_body(), {}, key="of the actor").key == "of the actor"
    assert decode(celery_body(), {}, key="id-1").key is None
    assert decode(django_body(), {}, key="a digest").key is None


@pytest.mark.parametrize("framework", BODIES)
def test_a_call_is_short_whatever_its_arguments(framework):
    deep = json.loads("[" * 100 + "]" * 100)
    for args in (["x" * 500_000], list(range(100_000)), [deep], [{"k" * 10_000: 1}]):
        assert len(decode(BODIES[framework](args), {}).call) <= len(NAME) + 302


def test_a_long_argument_does_not_hide_the_next():
    assert decode(dramatiq_body(["x" * 999, 7]), {}).call == f"{NAME}('{'x' * 100}…', 7)"


def test_values_that_only_python_reads_can_be_sent_on():
    task = decode(django_body([float("nan"), "\ud800"], {"\ud800": 1}, key="\ud800"), {})
    assert task.call == rf"{NAME}(nan, '\ud800', \ud800=1)"
    assert msgspec.json.encode(task)


def test_celery_shows_what_it_would_log_for_any_serializer():
    hidden = celery_body(["secret"], {"pin": 1234}, argsrepr="<hidden>", kwargsrepr="{'pin': '*'}")
    assert decode(hidden, {}).call == f"{NAME}(<hidden>, pin='*')"
    for options in ({"serializer": "pickle"}, {"compression": "zlib"}, {"protocol": 1}):
        assert decode(celery_body(["acme"], **options), {}).call == f"{NAME}('acme')"


def test_a_large_celery_task_is_read_from_its_stub():
    headers = json.loads(celery_body(["acme", *range(1_000)]))["headers"]
    from coterie.clients.contrib.celery.large_messages import _stub

    task = decode(_stub("message.1", headers), {})
    assert task.id == "id-1" and task.call.startswith(f"{NAME}('acme', 0, 1")


def test_messagepack_is_read():
    body = msgspec.msgpack.encode(json.loads(taskiq_body(["acme"])))
    assert decode(body, {}) == Task("taskiq", "id-1", None, NAME, f"{NAME}('acme')", 0)


def test_a_periodic_task_has_the_id_of_its_run():
    bodies = django_body(), dramatiq_body(), taskiq_body(queue_name="default")
    from coterie.clients.contrib.django_tasks import ids

    headers = {"coterie-schedule": "default:nightly"}
    [run] = {decode(body, headers, 1.5).id for body in bodies}
    assert ids.queue_tag_in(run) == ids.queue_tag("default") and not ids.has_key(run)
    assert run != decode(bodies[0], headers, 2.5).id
    retried = django_body(times={"enqueued_at": "2030-01-01T00:00:00"})
    assert decode(retried, headers, 9.5).id == "id-1"


class Trap:
    def __reduce__(self):
        return pytest.fail, ("it was unpickled",)


def test_a_pickle_is_never_loaded():
    assert decode(pickle.dumps(Trap()), {}) is None
    assert decode(celery_body([Trap()], protocol=1, serializer="pickle"), {}) is None


@pytest.mark.parametrize(
    "body",
    [b"", b"{", b"{}", b"[]", b"\xff", b"{\xff", b'{"a":' * 100_000, b"\x81" * 100_000,
     b"\x81\x80\x01", b"\xdf\xff\xff\xff\xff", b'{"id": "1", "path": "/tmp"}',
     b'{"headers": {"task": 1, "id": "1"}}', b'{"a": ' + b"9" * 100_000 + b"}",
     b'{"headers": {}, "body": "\xc3\xa9", "content-type": "application/json"}'],
    ids=lambda body: repr(body[:20]),
)  # fmt: skip
def test_another_body_is_no_task(body):
    assert decode(body, {}) is None


def test_odd_fields_raise_nothing():
    odd = (None, 1, "", "(", "{'a", "{'a': '\\", [[]], {"": {}}, {"coterie_key": 1})
    for args, kwargs, options in itertools.product(odd, repeat=3):
        celery = {"headers": {"task": NAME, "id": "1", "argsrepr": args, "kwargsrepr": kwargs}}
        call = {"args": args, "kwargs": kwargs, "options": options}
        for envelope in (celery, {"actor_name": NAME, "message_id": "1", **call}):
            assert decode(json.dumps(envelope).encode(), {})[2:4] == (None, NAME)


def test_it_imports_no_framework():
    code = "import sys, coterie.clients.queues.tasks.envelopes; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], cwd="/", text=True).split()
    assert not {"celery", "kombu", "dramatiq", "taskiq", "django"}.intersection(loaded)
