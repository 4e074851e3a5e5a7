"""Which plugins run at the end of a turn."""

from types import SimpleNamespace

from coterie.nodes.engine.scheduler import IDLE_S, Scheduler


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
    assert [turn(scheduler, now) for now in (0.001, 0.002, IDLE_S)] == ["ac", "", "abc"]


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
