"""While a replica is short of memory, its leader refuses what adds state, and nothing else."""

import pytest

from coterie.clients.core.core import Call
from coterie.nodes.admin.diagnosis import limits
from coterie.nodes.admin.report import Process, Report
from coterie.protocols.coordination import messages as coordination
from coterie.protocols.errors import Code
from coterie.protocols.limits.names import PREFIX_ALLOWANCE, SESSION_ALLOWANCE
from coterie.protocols.limits.shortages import DELAY_S, REPORT_S, REPORT_TTL_S, Level
from coterie.protocols.lock import messages as lock
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.plugin import CONTROL, Operation
from coterie.protocols.session.messages import OpenSession
from coterie.protocols.topic.feeds import SMALL_FEED_TOPICS
from coterie.protocols.topic.messages import PLUGIN as TOPICS
from coterie.protocols.topic.messages import UpdateFeed
from coterie.protocols.traits import ADDS_STATE

from support.simulated_fleet import Fleet

LIMIT, RESERVE = 100 << 20, 4 << 10
ALLOWANCE = 1 << 10
SHORT = Level(LIMIT - 1, LIMIT, RESERVE)
EXHAUSTED = Level(LIMIT + 1, LIMIT, RESERVE)
RELIEVED = Level(LIMIT - RESERVE, LIMIT, RESERVE)
PARTITION = 1


class Site(Fleet):
    def __init__(self, **options):
        super().__init__(**options)
        self.until(lambda: self.leader(CONTROL), 10)

    def follower(self):
        leaders = (self.leader(CONTROL), self.leader(PARTITION))
        return next(node for node in self.nodes.values() if node not in leaders)

    def run_short(self, use, node=None):
        (node or self.follower()).measure(use)
        self.wait(DELAY_S + 0.1)

    def submit(self, client, operation):
        plugin = type(operation).__module__.split(".")[-2]
        group = PARTITION if plugin in ("mesi", "topic") else CONTROL
        call = client.submit(TOPICS if plugin == "topic" else plugin, operation, None, group=group)
        client.turn()
        return call

    def ask(self, client, *operations):
        """The result of the last operation."""
        calls = [self.submit(client, one) for one in operations]
        self.until(lambda: all(call.completed for call in calls), 3)
        return calls[-1].result

    def is_refused(self, client, operation):
        return "is short of memory" in str(self.ask(client, operation))

    def holder_of_many_locks(self):
        client = self.worker()
        self.ask(client, *(lock.Acquire(f"many/{n}") for n in range(SESSION_ALLOWANCE)))
        return client


@pytest.fixture
def site():
    return Site()


def test_each_built_in_operation_declares_whether_it_adds_state(site):
    plugins = site.leader(CONTROL).engine._plugins.values()
    kinds = [kind for one in plugins for kind in getattr(one, "messages", ())]
    ours = [kind for kind in kinds if kind.__module__.startswith("coterie.protocols.")]
    operations = [kind for kind in ours if issubclass(kind, Operation)]
    assert len(operations) > 50
    assert [kind for kind in operations if kind not in ADDS_STATE] == []


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_short_replica_keeps_its_reserve_for_small_users(site, role):
    large, small = site.holder_of_many_locks(), site.worker()
    node = site.leader(CONTROL) if role == "leader" else site.follower()
    site.run_short(SHORT, node)
    refusal = site.ask(large, lock.Acquire("more"))
    assert refusal.code is Code.BUSY and refusal.text.startswith(f"{node.name} is short of memory")
    assert type(site.ask(small, lock.Acquire("more"))) is lock.Granted
    names = tuple(f"all/{n}" for n in range(SESSION_ALLOWANCE))
    assert site.is_refused(small, lock.AcquireAll(names))


def test_the_reserve_has_a_bound_and_releases_get_through(site):
    client = site.worker()
    granted = site.ask(client, lock.Acquire("held"))
    site.run_short(EXHAUSTED)
    assert site.is_refused(client, lock.Acquire("more"))
    assert type(site.ask(client, lock.Release("held", granted.grant))) is lock.Released


def test_a_blocking_call_is_refused_too(site):
    client = site.holder_of_many_locks()
    site.run_short(SHORT)
    call = client.call(lock.Acquire("more"))
    site.until(lambda: call.completed, 0.1)
    assert call.result.code is Code.BUSY


def test_a_brief_shortage_only_delays_a_call(site):
    client = site.holder_of_many_locks()
    node = site.follower()
    node.measure(EXHAUSTED)
    site.wait(0.05)
    call = site.submit(client, lock.Acquire("more"))
    site.wait(DELAY_S / 2)
    assert not call.completed
    node.measure(RELIEVED)
    site.until(lambda: call.completed, 0.2)
    assert type(call.result) is lock.Granted


def test_a_shortage_lasts_while_it_is_reported_and_ends_with_its_node(site):
    client, node = site.holder_of_many_locks(), site.follower()
    site.run_short(SHORT, node)
    site.wait(REPORT_TTL_S + REPORT_S)
    assert site.is_refused(client, lock.Acquire("more"))
    node.crash()
    site.wait(REPORT_TTL_S)
    assert not site.is_refused(client, lock.Acquire("more"))


def test_a_retry_gets_the_result_of_the_copy_that_was_applied(site):
    client = site.holder_of_many_locks()
    receive, client.receive = client.receive, lambda *_: None
    call = site.submit(client, lock.Acquire("more"))
    site.wait(0.05)
    site.run_short(EXHAUSTED)
    client.receive = receive
    site.until(lambda: call.completed, 3)
    assert type(call.result) is lock.Granted


def test_each_client_can_open_a_session_to_free_state(site):
    site.ask(site.worker(), coordination.CheckFence("fence", 1))
    site.run_short(EXHAUSTED)
    for _ in range(20):
        deleted = site.ask(site.worker(), coordination.DeleteFence("fence"))
        assert type(deleted) is coordination.FencesDeleted


def test_the_session_of_a_principal_adds_state(site):
    gateway = site.worker()
    gateway.core.set_codec(site.scenario.codec, ["session"])
    site.run_short(EXHAUSTED)
    call = Call("session", OpenSession(1, ttl_us=10_000_000), principal=1)
    gateway.core.submit(call, gateway.now())
    gateway.turn()
    site.until(lambda: call.completed, 3)
    assert "is short of memory" in call.result.text


def test_names_that_outlast_their_sessions_count_for_their_prefix(site):
    site.ask(
        site.worker(), *(coordination.CheckFence(f"a/{n}", 1) for n in range(PREFIX_ALLOWANCE))
    )
    site.run_short(SHORT)
    client = site.worker()
    assert site.is_refused(client, coordination.CheckFence("a/new", 1))
    assert not site.is_refused(client, coordination.CheckFence("a/0", 2))
    assert not site.is_refused(client, coordination.CheckFence("b/new", 1))


def test_an_exhausted_node_ends_waits_and_holds_but_creates_no_primitive(site):
    client = site.worker()
    site.ask(client, coordination.AcquirePermit("pool", 2), coordination.WaitEvent("go", False))
    site.run_short(EXHAUSTED)
    for name, is_refused in (("pool", False), ("new", True)):
        assert site.is_refused(client, coordination.ReleasePermits(name, 2)) is is_refused
    for name, is_refused in (("go", False), ("new", True)):
        assert site.is_refused(client, coordination.SetEvent(name)) is is_refused
    assert site.is_refused(client, coordination.AcquirePermit("pool", 2))


def test_a_large_cache_cannot_grow_but_can_shrink(site):
    for node in site.nodes.values():
        node.engine.called("mesi").memory.limit = 0
    client = site.worker()
    assert site.ask(client, *(mesi.Set("large", key, bytes(ALLOWANCE)) for key in "ab")).done
    site.run_short(SHORT)
    assert site.ask(client, mesi.Set("large", "c", b"")).code is Code.FULL
    assert not site.is_refused(client, mesi.Set("small", "a", b""))
    site.run_short(EXHAUSTED)
    assert site.is_refused(client, mesi.Set("small", "b", b""))
    assert site.is_refused(client, mesi.Configure("new", False, 0, 1))
    assert not site.is_refused(client, mesi.Set("large", "a", b"shorter"))
    assert site.ask(client, mesi.Delete("large", "b")).done


def test_a_table_shrinks_after_its_rows_have_gone(site, monkeypatch):
    monkeypatch.setattr("coterie.protocols.replica.shrinking.SPARE_BYTES", 0)
    keeper, client = site.worker(), site.holder_of_many_locks()
    site.ask(keeper, lock.Acquire("b"), lock.Acquire("a"))
    client.close()
    site.wait(1)
    node = site.follower()
    holders = node.engine.replicas[CONTROL].machines["lock"].index.holders
    before = holders.__sizeof__()
    node.measure(RELIEVED)
    assert list(holders) == ["b", "a"] and holders.__sizeof__() < before // 10
    node.engine.check()


def test_subscriptions_are_state_too(site):
    client = site.worker()
    topics = tuple(f"topic/{n}" for n in range(SMALL_FEED_TOPICS))
    site.run_short(SHORT)
    epoch = site.ask(client, UpdateFeed(0, 1, add=topics)).epoch
    assert site.is_refused(client, UpdateFeed(epoch, 2, add=("more",)))
    site.run_short(EXHAUSTED)
    assert site.ask(client, UpdateFeed(epoch, 3, remove=topics)).epoch == epoch


def test_the_status_names_the_shortage_and_what_the_node_holds(site, monkeypatch):
    monkeypatch.setattr("coterie.protocols.lock.plugin.LOCKS_MAX", 5 * SESSION_ALLOWANCE)
    site.holder_of_many_locks()
    node = site.follower()

    def warnings():
        report = Report(json={}, process=Process(limits=node.engine.limits.uses()))
        return [str(reason) for reason in limits.warnings({node.name: report})]

    site.run_short(Level(LIMIT // 2, LIMIT, RESERVE), node)
    assert warnings() == []
    site.run_short(RELIEVED, node)
    assert ["refuses" in warning for warning in warnings()] == [False]
    site.run_short(SHORT, node)
    [warning] = warnings()
    assert "refuses new state" in warning and f"has {SESSION_ALLOWANCE} held locks" in warning
    assert "delete or release" in warning
