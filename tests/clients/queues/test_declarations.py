"""When a client declares the settings that its program passes."""

import pytest

from coterie.clients.core.queues.declarations import PassedSettings
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.messages import (
    ACK,
    Declaration,
    Declare,
    DeclareSettings,
    DeleteQueue,
    QueueSettings,
    SomeSettings,
    Take,
)

from .test_takes import TakingCluster
from support.queue_harness import QueueClient, bodies


@pytest.fixture
def cluster():
    return TakingCluster()


def passed(**values):
    return PassedSettings(Declaration(SomeSettings(**values)))


def work(user, **values):
    """Run one job, with a new queue object for each call."""
    user.put("jobs", b"a", defaults=passed(**values))
    user.settle(user.get("jobs", defaults=passed(**values)).result[0], ACK)


def test_old_and_new_programs_do_not_take_turns(cluster):
    old, new = QueueClient(cluster), QueueClient(cluster, seed=2)
    for _ in range(5):
        work(old, max_length=10)
        work(new, max_length=20)
    assert cluster.seen.count(DeclareSettings) == 2
    assert cluster.stats("jobs").settings.max_length == 20


def test_objects_that_pass_different_settings_declare_each_once(cluster):
    user = QueueClient(cluster)
    for _ in range(5):
        work(user, max_length=10)
        work(user, max_deliveries=3)
    assert cluster.seen.count(DeclareSettings) == 2


def test_a_waiting_worker_notices_that_its_queue_was_created_again(cluster):
    worker, producer = QueueClient(cluster), QueueClient(cluster, seed=2)
    receiver = worker.get("jobs", defaults=passed(max_deliveries=1))
    for operation in (DeleteQueue("jobs"), Declare("jobs", QueueSettings())):
        cluster.table("jobs").apply(cluster.replicas[1].moment, operation)
    producer.put("jobs", b"a")
    worker.pass_time(1)
    assert bodies(receiver) == [b"a"]
    assert cluster.stats("jobs").settings.max_deliveries == 1


def test_a_take_waits_only_for_the_report_of_its_leaders_version(cluster):
    user = QueueClient(cluster)
    work(user, max_length=10)
    user.put("jobs", b"b", defaults=passed(max_length=10))
    user.core.nodes.supported.clear()
    cluster.seen.clear()
    assert bodies(user.get("jobs", defaults=passed(max_length=10))) == [b"b"]
    assert cluster.seen.count(Take) == 1


def test_no_message_is_leased_before_the_settings_apply(cluster):
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    busy = Failure(Code.BUSY, "retry later")
    cluster.refuse = lambda _, operation: busy if type(operation) is DeclareSettings else None
    receiver = user.get("jobs", defaults=passed(max_deliveries=1))
    user.pass_time(2)
    assert not receiver.completed
    cluster.refuse = lambda *_: None
    user.pass_time(2)
    assert bodies(receiver) == [b"a"]
