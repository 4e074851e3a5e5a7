"""When a partition's leader puts the runs of its schedules."""

import pytest

from coterie.clients.queues import calendar
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, Shortage
from coterie.protocols.queue.delivery.schedule_runs import RUNS_MAX, SLEEP_MAX_S
from coterie.protocols.queue.messages import (
    ACK,
    Counted,
    Declare,
    DeleteQueue,
    DeleteSchedule,
    Lease,
    Processed,
    PutSchedule,
    QueueSettings,
    Row,
    RunSchedule,
    ScheduleRow,
    Settle,
    Settlement,
)
from coterie.protocols.queue.state.table import QueueTable
from coterie.protocols.queue.trimming import IDLE_S
from coterie.protocols.records import ClockMark

from support.queue_leader import Harness
from support.queue_partition import SECOND

HOUR_S, DAY_S = 3_600, 86_400
MIDNIGHT_US = 20_000 * DAY_S * SECOND
EXHAUSTED = Shortage("node2", "memory", reserve=0, allowance=0, is_exhausted=True)


class Leader(Harness):
    """Its wall clock starts at midnight. `errors_s` are those of `Port.wall_times_us`."""

    def __init__(self):
        super().__init__()
        self.errors_s = (0, 0)
        self._epoch_us = MIDNIGHT_US - self.group.time_us
        self.port.wall_times_us = self._wall_times_us
        self.plugin.calendar = calendar
        self.elect()
        self.request(Declare("q", QueueSettings()))

    def _wall_times_us(self, group):
        return tuple(self._epoch_us + self.group.time_us + one * SECOND for one in self.errors_s)

    def schedule(self, name="job", every_s=0, cron="", ttl_s=0):
        row = Row(b"run", ttl_us=ttl_s * SECOND)
        schedule = ScheduleRow(name, row, cron, "UTC" if cron else "", every_s * SECOND)
        (result,) = self.request(PutSchedule("q", schedule))
        self.rest()
        return result

    def wait(self, seconds):
        self.pass_time(seconds)
        self.rest()

    def work(self):
        """Run the jobs until none comes. Return the second after midnight that each serves."""
        served, leased = [], self.table.queues["q"].store.leased
        while self.group.one("queue", Lease("q", 7, 1, 100, True)).count:
            served += [(one.row.wall_us - MIDNIGHT_US) / SECOND for one in leased.values()]
            acks = tuple(Settlement(one.id, one.token, ACK) for one in leased.values())
            self.request(Settle("q", acks))
            self.wait(0.02)
        return served

    def work_after(self, seconds):
        self.wait(seconds)
        return self.work()


@pytest.fixture
def env():
    return Leader()


def test_a_run_comes_at_its_time_and_not_before(env):
    assert env.schedule(cron="30 2 * * *").next_us == MIDNIGHT_US + 9_000 * SECOND
    assert env.work_after(8_999) == []
    assert env.work_after(1) == [9_000]
    assert env.work_after(DAY_S) == [DAY_S + 9_000]


def test_a_repeated_declaration_keeps_the_next_run_and_new_times_move_it(env):
    first = env.schedule(every_s=10)
    env.wait(4)
    assert env.schedule(every_s=10) == first
    env.schedule(every_s=20)
    assert env.work_after(19) == []
    assert env.work_after(1) == [24]


def test_every_run_follows_a_short_outage(env):
    env.schedule(every_s=10)
    env.pass_time(55)
    env.elect()
    assert env.work_after(0) == [10, 20, 30, 40, 50]


def test_one_run_follows_a_long_outage(env):
    env.schedule(every_s=10)
    env.pass_time(HOUR_S + 5)
    env.elect()
    assert env.work_after(0) == [10]
    assert env.work_after(5) == [HOUR_S + 10]


@pytest.mark.parametrize(("absence_s", "served"), [(45, [10, 20, 30, 40]), (305, [10])])
def test_absent_workers_find_one_message_at_a_time(env, absence_s, served):
    env.schedule(every_s=10)
    for _ in range(absence_s):
        env.wait(1)
    assert env.table.queues["q"].store.ready == 1
    assert env.work() + env.work_after(1) == served
    assert env.work_after(5) == [absence_s + 5]


@pytest.mark.parametrize(("ttl_s", "served"), [(100, [200]), (130, [200]), (DAY_S, [100])])
def test_a_run_that_is_about_to_expire_stands_for_no_later_one(env, ttl_s, served):
    env.schedule(every_s=100, ttl_s=ttl_s)
    env.wait(100.5)
    env.wait(99.5)
    for _ in range(40):
        env.wait(1)
    assert env.work() + env.work_after(1) == served


def test_a_run_waits_for_memory(env):
    env.schedule(every_s=10)
    env.port.memory_shortage = lambda group: EXHAUSTED
    assert env.work_after(25) == []
    env.port.memory_shortage = lambda group: None
    assert env.work_after(1) == [10, 20]


def test_a_run_is_proposed_again_after_a_failure(env):
    env.schedule(every_s=10)
    env.pass_time(10)
    env.turn(commit=False)
    env.port.fail(Failure(Code.BUSY, "the log is full"))
    assert env.work_after(2) == [10]


def test_a_run_that_two_leaders_propose_is_put_once(env):
    env.schedule(every_s=10)
    env.pass_time(10)
    env.turn(commit=False)
    ((command, _),) = env.port.proposals
    env.port.fail(Failure(Code.LEADER_LOST, "it may still be applied"))
    env.elect()
    assert env.work_after(1) == [10]
    assert env.group.one("queue", *command.operations) == Processed(0)
    assert env.work() == []


def test_a_run_of_a_replaced_schedule_does_nothing(env):
    due_us = env.schedule(every_s=10).next_us
    revision = env.table.schedule("q", "job").revision
    env.request(DeleteSchedule("q", "job"))
    assert env.schedule(cron="10 * * * * *").next_us == due_us
    stale = RunSchedule("q", "job", revision, due_us, due_us + 10 * SECOND, puts=True)
    assert env.group.one("queue", stale) == Processed(0)


@pytest.mark.parametrize("deletion", [DeleteQueue("q"), DeleteSchedule("q", "job")])
def test_a_deleted_schedule_leaves_no_timer_and_no_memory(env, deletion):
    env.schedule(every_s=10)
    env.request(deletion)
    env.request(Declare("q", QueueSettings()))
    for _ in range(4):
        env.wait(IDLE_S)
    assert env.plugin.deadline() is None and not env.table.shared.bytes


def test_a_queue_with_a_schedule_is_not_empty(env):
    env.schedule(every_s=10)
    assert env.request(DeleteQueue("q", if_empty=True)) == [Counted(1)]
    assert env.work_after(10) == [10]


def test_an_invalid_cron_expression_is_refused(env):
    assert env.schedule(cron="nightly").code is Code.MALFORMED
    assert not env.table.queues["q"].schedule_names


def test_a_leader_without_the_time_zone_serves_the_other_schedules(env):
    env.port.warn = lambda event, reason: None
    env.schedule("cron", cron="* * * * *")
    env.schedule("interval", every_s=61)
    with_zone_data(env, None)
    assert env.work_after(61) == [60, 61]
    assert env.work_after(61) == [122]


# Clocks


def test_one_wrong_clock_among_three_has_no_effect():
    right_us, wrong_us = MIDNIGHT_US, MIDNIGHT_US + 5 * SECOND
    mark = ClockMark(0, ((1, wrong_us), (2, right_us), (3, right_us)))
    assert mark.wall_times_us(real_time_us=0, own_us=wrong_us) == (right_us, right_us)
    assert mark.wall_times_us(real_time_us=0, own_us=right_us - 9) == (right_us - 9, right_us - 9)
    assert ClockMark(0, mark.epochs[:2]).wall_times_us(0, wrong_us) == (right_us, wrong_us)


@pytest.mark.parametrize("errors_s", [(0, DAY_S), (-DAY_S, 0)])
def test_two_clocks_that_disagree_skip_and_repeat_no_run(env, errors_s):
    env.schedule(every_s=10)
    env.errors_s = errors_s
    env.elect()
    assert env.work_after(5) == []
    env.errors_s = (0, 0)
    assert env.work_after(16) == [10, 20]


def test_a_new_leader_asks_the_voters_before_it_trusts_its_clock(env):
    env.schedule(every_s=10)
    env.errors_s, env.port.real_time_known = (DAY_S, DAY_S), lambda group: False
    env.turn()
    assert env.kinds() == ["Expire"]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_schedule_follows_clocks_that_were_far_ahead(env, restarts):
    env.schedule(every_s=10)
    env.errors_s = (DAY_S, DAY_S)
    assert env.work_after(0) == [10]
    env.errors_s = (0, 0)
    if restarts:
        env.elect()
    assert env.work_after(15) == []
    assert env.work_after(5) == [20]


def test_a_small_step_back_repeats_no_run(env):
    env.schedule(every_s=10)
    assert env.work_after(20) == [10, 20]
    env.errors_s = (-600, -600)
    env.elect()
    assert env.work_after(1) == env.work_after(599) == []
    assert env.work_after(10) == [30]


def test_runs_go_on_while_the_log_lacks_a_short_stall(env):
    env.schedule(every_s=10)
    env.port.real_time_known = lambda group: False
    env.port.marked_wall_times_us = lambda group, lag_max_us: env.port.wall_times_us(group)
    env.pass_time(10)
    env.turn()
    assert env.kinds() == ["RunSchedule"]


# Time zone data


class ZoneData:
    """A calendar whose only zone is so many hours ahead of UTC."""

    def __init__(self, hours):
        self.name = "Nowhere" if hours is None else f"Etc/GMT{-hours:+}"

    def next_match(self, cron, timezone, after_us):
        return calendar.next_match(cron, self.name, after_us)

    def local_time(self, cron, timezone, at_us):
        return calendar.local_time(cron, self.name, at_us)

    def time_of(self, timezone, local_s):
        return calendar.time_of(self.name, local_s)

    def version(self):
        return self.name


def with_zone_data(env, hours):
    """Return the data, which the leader uses from now on."""
    data = env.plugin.calendar = ZoneData(hours)
    env.elect()
    return data


@pytest.mark.parametrize("hours", [-1, 1])
@pytest.mark.parametrize("elects", [False, True])
def test_other_zone_data_neither_skips_nor_doubles_a_run(env, hours, elects):
    data = with_zone_data(env, 0)
    env.schedule(cron="0 9,10 * * *")
    env.wait(HOUR_S)
    if elects:
        with_zone_data(env, hours)
    else:
        data.name = ZoneData(hours).name
    served = [at_s for _ in range(12) for at_s in env.work_after(HOUR_S)]
    assert served == [(9 - hours) * HOUR_S, (10 - hours) * HOUR_S]


def test_a_schedule_without_its_zone_puts_its_due_run_and_says_why_it_stops(env):
    warnings = []
    env.port.warn = lambda event, reason: warnings.append(reason)
    with_zone_data(env, 0)
    env.schedule(cron="0 9 * * *")
    with_zone_data(env, None)
    assert env.work_after(9 * HOUR_S) == [9 * HOUR_S]
    assert env.work_after(HOUR_S) == []
    queue = env.table.queues["q"]
    assert len(warnings) == 1
    assert all("'job'" in text and "Nowhere" in text for text in (*warnings, failure_of(queue)))
    with_zone_data(env, 0)
    assert env.work_after(1) == []
    assert not failure_of(queue)
    assert env.work_after(DAY_S - HOUR_S) == [DAY_S + 9 * HOUR_S]


def failure_of(queue):
    return queue.stats(0).schedule_failure


# Cost


def test_schedules_that_wait_for_absent_workers_are_not_polled(env, monkeypatch):
    for number in range(20):
        env.schedule(str(number), every_s=2)
    for _ in range(6):
        env.wait(1)
    with monkeypatch.context() as patch:
        patch.setattr(QueueTable, "schedule", lambda *_: pytest.fail("a turn read a schedule"))
        for _ in range(10):
            env.wait(1)
    assert len(env.work() + env.work_after(1)) == 20 * 8


def test_many_schedules_cost_nothing_until_they_are_due(env, monkeypatch):
    monkeypatch.setattr(QueueTable, "check", lambda _: None)  # It visits every schedule.
    names = [f"tenant.{number}" for number in range(10_000)]
    rows = [ScheduleRow(name, Row(b""), every_us=DAY_S * SECOND) for name in names]
    env.request(*(PutSchedule("q", row) for row in rows))
    env.elect()
    for _ in range(len(names) // RUNS_MAX + 1):
        env.turn()
    for _ in range(4):
        env.wait(IDLE_S)
    entries = len(env.group.log)
    with monkeypatch.context() as patch:
        patch.setattr(QueueTable, "schedule", lambda *_: pytest.fail("a turn read a schedule"))
        env.wait(HOUR_S)
        env.turn()
    assert (env.plugin.deadline(), len(env.group.log)) == (env.port.clock + SLEEP_MAX_S, entries)
    env.pass_time(DAY_S)
    env.turn()
    assert env.kinds() == ["RunSchedule"] * RUNS_MAX
