"""Keys, groups, cancels and schedules in Dramatiq, beyond the scenarios of all frameworks."""

import contextlib
import uuid

import dramatiq
import pytest
from dramatiq.middleware import Callbacks, GroupCallbacks, Pipelines, Retries
from dramatiq.results import ResultFailure, Results

import coterie
from coterie.clients.contrib.dramatiq import (
    CoterieBroker,
    CoterieRateLimiterBackend,
    CoterieResultBackend,
)

from support.processes import holds_for, until
from support.worker_sites import url_of


@pytest.fixture
def url(cluster):
    return url_of(cluster, uuid.uuid4().hex)


@pytest.fixture
def broker(url, monkeypatch):
    results = Results(backend=CoterieResultBackend(url), store_results=True)
    groups = GroupCallbacks(CoterieRateLimiterBackend(url))
    broker = CoterieBroker(url, middleware=[Callbacks(), Pipelines(), Retries(), results, groups])
    monkeypatch.setattr(dramatiq.broker, "global_broker", broker)
    return broker


@pytest.fixture
def queue(broker):
    return broker.queue("default")


@pytest.fixture
def echo(broker):
    return dramatiq.actor(lambda *values: values[0], actor_name="echo")


@contextlib.contextmanager
def working(broker):
    worker = dramatiq.Worker(broker, worker_timeout=50, worker_threads=1)
    worker.start()
    try:
        yield
    finally:
        worker.stop()


def error_of(message):
    with pytest.raises(ResultFailure) as raised:
        message.get_result(block=True, timeout=30_000)
    return raised.value.orig_exc_type, raised.value.orig_exc_msg


def test_a_messages_options_outrank_its_actors(broker, queue):
    options = {"coterie_key": "all", "coterie_if_exists": "add", "coterie_group": "shared"}
    actor = dramatiq.actor(print, **options)
    assert actor.send().options == options
    actor.send_with_options(coterie_key="own", coterie_group="acme")
    actor.send_with_options(**dict.fromkeys(options))
    seen = [(one.key, one.group) for one in queue.peek(9)]
    assert seen == [("all", "shared"), ("own", "acme"), (None, None)]


def test_a_middleware_can_give_the_group(broker, queue, echo):
    class Tenants(dramatiq.Middleware):
        def before_enqueue(self, broker, message, delay):
            message.options["coterie_group"] = "acme"

    broker.add_middleware(Tenants())
    echo.send(1)
    assert queue.peek()[0].group == "acme"


def test_an_unknown_option_is_refused(queue, echo):
    with pytest.raises(ValueError, match="coterie_grop"):
        dramatiq.actor(print, coterie_grop="acme")
    with pytest.raises(ValueError, match="unknown option 'coterie_grop'"):
        echo.send_with_options(coterie_grop="acme")
    with pytest.raises(ValueError, match="unknown option 'coterie_grop'"):
        (echo.message(1) | echo.message() | echo.message_with_options(coterie_grop="a")).run()
    assert queue.peek() == []


def with_callback(members, callback):
    group = dramatiq.group(members)
    group.add_completion_callback(callback)
    return group


@pytest.mark.parametrize("is_actors", [True, False])
@pytest.mark.parametrize(
    "whole",
    [
        lambda keyed, plain: keyed | plain,
        lambda keyed, plain: plain | plain | keyed,
        lambda keyed, plain: dramatiq.group([keyed, plain]),
        lambda keyed, plain: with_callback([keyed], plain),
        lambda keyed, plain: with_callback([plain | plain], keyed),
    ],
    ids=["first", "last", "member", "counted", "callback"],
)
def test_a_key_on_a_part_is_refused(queue, echo, whole, is_actors):
    keyed = echo.message_with_options(coterie_key="k")
    keyed = dramatiq.actor(print, coterie_key="k").message() if is_actors else keyed
    with pytest.raises(ValueError, match="a part of a group or pipeline cannot have a coterie_key"):
        whole(keyed, echo.message(1)).run()
    assert queue.peek() == []


def test_steps_and_callbacks_have_only_their_own_key_and_group(broker, queue, echo):
    later = dramatiq.actor(print, queue_name="later")
    echo.send_with_options(args=(1,), on_success=later, coterie_key="k", coterie_group="acme")
    first = echo.message_with_options(args=(1,), coterie_group="acme")
    (first | later.message()).run()
    (first | later.message_with_options(coterie_group="own")).run()
    broker.queue("later").pause()
    with working(broker):
        broker.join("default", timeout=30_000)
    seen = {(one.key, one.group) for one in broker.queue("later").peek(9)}
    assert seen == {(None, None), (None, "own")} and broker.queue("later").stats()["put"] == 3


def test_a_duplicates_own_result_names_the_message_that_was_kept(broker, queue, echo):
    kept = echo.send_with_options(args=(1,), coterie_key="k")
    assert broker.enqueue(kept) == kept
    duplicate = echo.message_with_options(args=(2,), coterie_key="k")
    assert broker.enqueue(duplicate) == kept
    kind, text = error_of(duplicate)
    assert kind == "KeyExists" and kept.message_id in text
    with pytest.raises(dramatiq.results.ResultMissing):
        kept.get_result()
    with pytest.raises(coterie.KeyExists):
        echo.send_with_options(coterie_key="k", coterie_if_exists="raise")
    foreign = queue.put(b"no task", key="foreign")
    with pytest.raises(coterie.KeyExists, match="another program") as raised:
        echo.send_with_options(coterie_key="foreign")
    assert (raised.value.id, queue.qsize()) == (foreign, 2)


def test_a_key_that_becomes_free_during_the_send_is_taken(queue, echo, monkeypatch):
    find = coterie.Queue.find
    echo.send_with_options(coterie_key="k")
    monkeypatch.setattr(coterie.Queue, "find", lambda q, id: q.cancel([id]) and find(q, id))
    sent = echo.send_with_options(args=(2,), coterie_key="k")
    assert [dramatiq.Message.decode(one.body) for one in queue.peek(9)] == [sent]


def test_a_message_that_sends_itself_again_replaces_no_newer_one(broker, queue):
    def poll():
        newer = actor.send_with_options(coterie_key="k", delay=600_000)
        broker.enqueue(message, delay=600_000)
        return newer.message_id

    actor = dramatiq.actor(poll)
    message = actor.send_with_options(coterie_key="k", coterie_if_exists="replace")
    with working(broker):
        message.get_result(block=True, timeout=30_000)
    assert len(queue.delayed(key="k")) == 2


@pytest.mark.slow
def test_a_cancelled_step_ends_its_pipeline_and_its_group(broker, queue, echo):
    unknown = dramatiq.Message("elsewhere", "unknown", (), {}, {})
    steps, callback = echo.message(1) | unknown | echo.message(), echo.message("called")
    with_callback([steps, echo.message(2)], callback).run()
    foreign = queue.put(b"no task")
    assert queue.cancel([foreign, queue.peek()[0].id]) == 2
    with working(broker):
        assert {error_of(one)[0] for one in steps.messages} == {"TaskCancelled"}
        assert callback.get_result(block=True, timeout=30_000) == "called"


@pytest.mark.slow
def test_a_cancel_takes_no_result_of_another_send_of_its_message(broker, queue, echo):
    options = {"coterie_key": "k", "coterie_if_exists": "replace"}
    with working(broker):
        finished = echo.send(1)
        assert finished.get_result(block=True, timeout=30_000) == 1
        broker.enqueue(finished, delay=600_000)
        assert queue.cancel([queue.delayed()[0].id]) == 1
        replaced = echo.send_with_options(args=(2,), delay=600_000, **options)
        twice = echo.send_with_options(args=(3,), delay=600_000, **options)
        broker.enqueue(twice, delay=600_000)
        assert "replaced" in error_of(replaced)[1]
        holds_for(2, lambda: not dramatiq.group([twice]).completed)
        assert finished.get_result() == 1


@pytest.mark.slow
def test_a_cancel_is_recorded_after_the_result_backends_outage(broker, queue, echo, monkeypatch):
    get_result, errors = CoterieResultBackend.get_result, [OSError("down")]

    def fail_once(*arguments, **options):
        if errors:
            raise errors.pop()
        return get_result(*arguments, **options)

    message = echo.send_with_options(args=(1,), coterie_group="acme")
    queue.cancel(group="acme")
    monkeypatch.setattr(CoterieResultBackend, "get_result", fail_once)
    with working(broker):
        until(lambda: not errors, "the outage")
        assert error_of(message)[0] == "TaskCancelled"


def test_applications_with_their_own_queues_may_share_a_schedules_name(url):
    entry = {"task": "print", "cron": "@daily", "timezone": "Asia/Tokyo", "priority": 5}
    for name in ("first", "second"):
        broker = CoterieBroker(url, schedules={"nightly": entry})
        options = {"coterie_key": "k", "coterie_if_exists": "replace", "coterie_group": "acme"}
        dramatiq.actor(print, queue_name=name, broker=broker, **options)
        with working(broker):
            [one] = until(broker.queue(name).schedules, "the schedule")
        seen = one.name, one.cron, one.timezone, one.priority, one.group
        assert seen == ("dramatiq:nightly", "0 0 * * *", "Asia/Tokyo", 5, "acme")


@pytest.mark.parametrize(
    ("entry", "text"),
    [
        ({"task": "print", "cron": "0 25 * * *"}, "hour"),
        ({"task": "print", "every": 5, "key": "k"}, "unknown key 'key'"),
        ({"task": "print", "every": 5, "args": "pdf"}, "args must be a list"),
        ({"task": "print", "every": 0}, "every must be"),
        ({"task": "prnt", "every": 5}, "no actor has the name 'prnt'"),
        ({"task": "print", "every": 5, "queue_name": "other"}, "no worker would run"),
    ],
)
def test_no_worker_starts_with_a_bad_schedule(url, entry, text):
    with pytest.raises(ValueError, match=rf"schedules\['bad'\].*{text}"):
        broker = CoterieBroker(url, schedules={"bad": entry})
        dramatiq.actor(print, broker=broker)
        dramatiq.Worker(broker).start()
