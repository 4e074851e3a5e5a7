"""How a queue's settings follow programs and operators, beside clients of the previous release."""

import pytest

from coterie.protocols.features import INHERITED_SETTINGS
from coterie.protocols.queue.messages import (
    DROP_OLDEST,
    Configure,
    ConfigureSettings,
    Declaration,
    Declare,
    DeclareSettings,
    Put,
    QueueSettings,
    Row,
    SomeSettings,
    Take,
    Taken,
)
from coterie.protocols.queue.settings import mask_of
from coterie.protocols.queue.state.table import NO_QUEUE, QueueTable

from support.queue_partition import SECOND, Partition


@pytest.fixture
def partition():
    return Partition()


def passes(partition, former=(), **values):
    declaration = Declaration(SomeSettings(**values), former=former)
    return partition.apply(DeclareSettings("q", declaration)).settings


def test_a_stored_value_counts_as_configured_unless_it_is_the_default(partition):
    partition.apply(Declare("q", QueueSettings(max_deliveries=5), dead_retention_us=SECOND))
    assert partition.queue().configured() == ("max_deliveries", "dead_retention_us")
    settings = passes(partition, max_deliveries=1, max_length=9, dead_retention_us=0)
    assert settings == QueueSettings(max_deliveries=5, max_length=9)
    assert partition.queue().store.dead_retention_us == SECOND
    reset = ConfigureSettings("q", SomeSettings(), ("max_deliveries", "dead_retention_us"))
    assert partition.apply(reset).settings.max_deliveries == 1
    assert partition.queue().store.dead_retention_us == 0


def test_an_adapter_takes_back_what_it_stored_but_not_what_was_configured_since(partition):
    own = (SomeSettings(max_deliveries=5),)
    partition.apply(Declare("q", QueueSettings(max_deliveries=5)))
    assert passes(partition, former=own, max_deliveries=1).max_deliveries == 1
    partition.apply(ConfigureSettings("q", SomeSettings(max_deliveries=5)))
    assert passes(partition, former=own, max_deliveries=1).max_deliveries == 5


def test_an_old_configure_overrides_only_what_it_changes(partition):
    before = passes(partition, max_deliveries=1, max_length=9)
    partition.apply(Configure("q", QueueSettings(max_deliveries=1, max_length=4), before=before))
    partition.apply(Declare("q", QueueSettings(max_deliveries=8)))
    assert partition.queue().configured() == ("max_length",)
    assert passes(partition, max_deliveries=2, max_length=7) == QueueSettings(
        max_deliveries=2, max_length=4
    )


def test_a_request_is_refused_until_the_settings_that_it_expects_are_declared(partition):
    expects = mask_of(passed=["max_length"], defaults=[])
    partition.declare()
    partition.put(b"a")
    put = Put("q", (Row(b"b"),), expects=expects)
    take = Take("q", consumer=1, count=1, expects=expects)
    assert (partition.apply(put), partition.apply(take)) == (NO_QUEUE, Taken(0))
    passes(partition, max_length=9)
    assert partition.apply(put).ids and partition.apply(take).count == 1


def test_a_snapshot_keeps_an_outranked_value(partition):
    passes(partition, max_deliveries=1)
    partition.apply(ConfigureSettings("q", SomeSettings(max_deliveries=5)))
    table = QueueTable()
    for chunk in partition.table.snapshot():
        table.restore(chunk)
    table.restored()
    assert list(table.snapshot()) == list(partition.table.snapshot())
    restored = Partition(table)
    assert restored.queue().settings.max_deliveries == 5
    reset = ConfigureSettings("q", SomeSettings(), ("max_deliveries",))
    assert restored.apply(reset).settings.max_deliveries == 1


def rise(partition, old):
    partition.moment.cluster_version = INHERITED_SETTINGS
    partition.table.on_cluster_version(old, INHERITED_SETTINGS)


def test_a_limit_that_was_lifted_before_version_10_stays_lifted(partition):
    partition.apply(Declare("q", QueueSettings(max_length=5, on_full=DROP_OLDEST)))
    partition.apply(Configure("q", QueueSettings(on_full=DROP_OLDEST)))
    rise(partition, old=9)
    settings = passes(partition, max_length=5, on_full=DROP_OLDEST, dead_retention_us=SECOND)
    assert settings == QueueSettings(on_full=DROP_OLDEST)
    assert partition.queue().store.dead_retention_us == 0


@pytest.mark.parametrize("stored", [20, 5])
def test_an_inherited_value_goes_once_a_program_passes_it(partition, stored):
    partition.apply(Declare("q", QueueSettings(max_deliveries=stored)))
    rise(partition, old=9)
    in_force = [passes(partition, max_deliveries=n).max_deliveries for n in (1, stored, 1)]
    assert in_force == [stored, stored, 1]


def test_a_configured_value_stays_although_a_program_passes_it(partition):
    passes(partition)
    partition.apply(ConfigureSettings("q", SomeSettings(max_deliveries=5)))
    assert [passes(partition, max_deliveries=n).max_deliveries for n in (5, 1)] == [5, 5]


def test_version_10_keeps_a_passed_value_inherited_until_the_rise(partition):
    partition.moment.cluster_version = 10
    partition.apply(Declare("q", QueueSettings(max_deliveries=5)))
    result = partition.apply(DeclareSettings("q", Declaration(SomeSettings(max_deliveries=5))))
    assert partition.queue().configured() == ("max_deliveries",)
    assert result.outranking == SomeSettings()
    rise(partition, old=10)
    assert partition.queue().settings.max_deliveries == 5
    assert passes(partition, max_deliveries=1).max_deliveries == 1


@pytest.mark.parametrize("old", [10, INHERITED_SETTINGS])
def test_a_newer_queue_without_settings_inherits_no_default(partition, old):
    partition.apply(Declare("q", QueueSettings()))
    rise(partition, old)
    assert passes(partition, max_deliveries=1).max_deliveries == 1
