"""Which plugins run at the end of a turn."""

from types import SimpleNamespace

from coterie.nodes.engine.scheduler import POLL_S, Scheduler


def started(deadlines):
    scheduler = Scheduler(
        [SimpleNamespace(name=name, deadline=lambda n=name: deadlines.get(n)) for name in "abc"]
    )
    assert turn(scheduler, 0.0) == "abc"
    return scheduler


def turn(scheduler, now):
    names = "".join(plugin.name for plugin in scheduler.awake(now))
    scheduler.deadline()
    return names


def test_only_woken_plugins_run_and_keep_their_order():
    scheduler = started({})
    for name in ("c", "not installed", "a"):
        scheduler.wake(name)
    assert [turn(scheduler, now) for now in (0.001, 0.002, POLL_S)] == ["ac", "", "abc"]


def test_a_plugin_is_polled_until_it_is_idle_and_again_after_an_event():
    work = [1]
    quiet = SimpleNamespace(name="q", deadline=lambda: None, is_idle=lambda: not work)
    scheduler = Scheduler([quiet, SimpleNamespace(name="a", deadline=lambda: None)])
    assert [turn(scheduler, now) for now in (0, 1)] == ["qa", "qa"]
    work.clear()
    assert turn(scheduler, 2) == "a"
    work.append(1)
    assert turn(scheduler, 3) == "a"
    scheduler.wake("q")
    assert [turn(scheduler, now) for now in (3.01, 4)] == ["q", "qa"]


def test_a_lazy_wake_waits_for_the_poll_only_if_the_plugin_can_be_idle():
    quiet = SimpleNamespace(name="q", deadline=lambda: None, is_idle=lambda: True)
    scheduler = Scheduler([quiet, SimpleNamespace(name="a", deadline=lambda: None)])
    assert [turn(scheduler, now) for now in (0, 1)] == ["qa", "a"]
    for name in "qa":
        scheduler.wake_lazily(name)
    assert [turn(scheduler, now) for now in (1.01, 2, 3)] == ["a", "qa", "a"]


def test_a_plugin_runs_at_its_deadline():
    scheduler = started({"b": 0.01, "c": 0.02})
    assert [turn(scheduler, now) for now in (0.009, 0.01)] == ["", "b"]


def test_an_event_after_the_flush_updates_the_deadline_and_is_flushed_next_turn():
    deadlines = {}
    scheduler = started(deadlines)
    deadlines["a"] = 0.03
    scheduler.wake("a")
    assert scheduler.deadline() == 0.03
    assert turn(scheduler, 0.001) == "a"
