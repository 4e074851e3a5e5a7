"""The sentence that says why a queue grows."""

import itertools

import pytest
from msgspec.structs import replace

from coterie.clients.queues.diagnosis import diagnose
from coterie.protocols.queue.messages import Activity, JobRow, QueueSettings, QueueStats

MINUTE = 60_000_000
EMPTY = replace(QueueStats("q", QueueSettings(), False, *[0] * 13), idle=0)
BUSY = {"consumers": 1, "leased": 1, "running": 1}
WAITING = {"consumers": 1, "idle": 1}
BINDS = {"max_rate_binds": True}
THROTTLED = {"group_rate": "5/s", "group_limit": "group_rate"}
OLD = {"ready": 9, "oldest_us": MINUTE}


@pytest.mark.parametrize(
    ("state", "tone", "fields"),
    [
        ("idle", "neutral", {"delayed": 5}),
        ("healthy", "good", BUSY | {"leased": 50}),
        ("healthy", "good", WAITING | {"delayed": 5, "ready": 1}),
        ("all busy", "neutral", BUSY | {"ready": 500, "longest_us": MINUTE}),
        ("dead letters", "neutral", WAITING | {"dead": 1}),
        ("dead letters", "warn", {"dead": 60}),
        ("all busy", "warn", BUSY | OLD | {"held": 8}),
        ("all busy", "warn", BUSY | {"leased": 9, "longest_us": MINUTE}),
        ("long job", "neutral", BUSY | {"longest_us": MINUTE}),
        ("no workers", "warn", {"ready": 1}),
        ("no workers", "bad", OLD | {"held": 8, "leased": 1}),
        ("active", "neutral", BUSY | {"ready": 9, "held": 9}),
        ("group backlog", "warn", BUSY | OLD | {"held": 9, "longest_us": MINUTE // 30}),
        ("blocked group", "warn", BUSY | OLD | {"held": 9, "longest_us": MINUTE // 6}),
        ("no workers", "bad", {"ready": 4, "retrying": 4, "failing": True}),
        ("paused", "bad", OLD | {"paused": True, "full": "max_length"}),
        ("blocked group", "warn", WAITING | OLD | {"held": 8, "delayed": 1, "behind_delay": 8}),
        ("group backlog", "warn", BUSY | OLD | {"held": 9, "delayed": 1}),
        ("backlog", "warn", WAITING | OLD),
        ("rate limit", "neutral", WAITING | {"ready": 9, "max_rate": "1/s"} | BINDS),
        ("group rate", "neutral", WAITING | {"ready": 9, "held": 9} | THROTTLED),
        ("all busy", "warn", BUSY | OLD | {"max_rate": "20/s"}),
        ("no workers", "bad", OLD | {"max_rate": "20/s"}),
        ("healthy", "good", WAITING | {"max_rate": "20/s"}),
        ("failing", "bad", WAITING | {"failing": True, "dead": 3}),
        ("retrying", "neutral", WAITING | {"retrying": 1, "delayed": 1}),
        ("retrying", "warn", WAITING | {"retrying": 90, "delayed": 90}),
        ("paused", "warn", OLD | {"paused": True}),
        ("full", "bad", BUSY | {"full": "queue_disk_bytes"}),
        ("unreadable", "bad", WAITING | OLD | {"held": 9, "unreadable": 9}),
        ("held back", "bad", WAITING | OLD | {"held": 9, "withheld": 9, "full": "memory"}),
        ("full", "bad", BUSY | {"full": "memory"}),
        ("expiring", "warn", WAITING | {"recently_expired": 197}),
        ("expiring", "warn", BUSY | {"recently_expired": 1, "ready": 5}),
        ("dropping", "warn", {"recently_dropped": 1}),
        ("no workers", "bad", OLD | {"recently_expired": 1}),
        ("healthy", "good", WAITING | {"expired": 9, "recently_expired": 0}),
        ("active", "neutral", WAITING | {"expired": 9, "recently_expired": None}),
        ("active", "neutral", WAITING | {"outcomes_unknown": None}),
        ("outcome unknown", "neutral", WAITING | {"outcomes_unknown": True}),
        ("held by workers", "warn", BUSY | {"outcomes_unknown": True, "longest_us": MINUTE}),
    ],
)
def test_each_state_has_its_name_and_tone(state, tone, fields):
    found = diagnose(replace(EMPTY, **fields))
    assert (found.state, found.tone) == (state, tone)


@pytest.mark.parametrize(
    ("limit", "fields"),
    [
        ("max_rate=2/m", WAITING | BINDS | {"max_rate": "2/m"}),
        ("max_rate=2/m", WAITING | BINDS | {"max_rate": "2/m", "held": 5}),
        ("max_rate=2/m", BINDS | {"consumers": 1, "max_rate": "2/m"}),
        ("group_rate=5/s", WAITING | THROTTLED | {"held": 9, "max_rate": "20/s"}),
        ("group_concurrency=1", WAITING | BUSY | {"held": 8, "max_rate": "20/s"}),
        ("group_concurrency=1", BUSY | {"held": 9, "max_rate": "2/m"}),
        ("group_concurrency=3", BUSY | {"held": 9, "group_concurrency": 3}),
        ("group_concurrency=3", BUSY | {"held": 9, "group_concurrency": 3, "longest_us": MINUTE}),
    ],
)
def test_a_limit_that_keeps_messages_waiting_is_named(limit, fields):
    found = diagnose(replace(EMPTY, **OLD, **fields))
    assert limit in found.sentence
    assert "raise" in found.next_step and "more workers will not help" in found.next_step
    assert "add workers" not in found.next_step


def test_a_full_queue_also_says_why_it_filled():
    stats = replace(EMPTY, **OLD, settings=QueueSettings(max_length=9), full="max_length")
    assert diagnose(stats).sentence == (
        "The queue is full (max_length=9), so puts are refused. "
        "No workers are asking for messages, with 9 messages waiting, the oldest for 60 s."
    )


@pytest.mark.parametrize("address", ["", "192.0.2.1"])
def test_a_worker_that_is_silent_since_a_failover_may_be_gone(address):
    stats = replace(EMPTY, **OLD, **BUSY)
    activity = Activity(stats, (), (JobRow(1, MINUTE, 1, "", "", address),), (), 0)
    assert ("may be gone" in diagnose(stats, activity).sentence) == (not address)


def test_an_old_message_always_brings_a_warning_and_a_next_step():
    choices = {
        "held": (0, 4, 9), "consumers": (0, 2), "idle": (None, 0, 1), "leased": (0, 2),
        "retrying": (0, 1), "longest_us": (0, MINUTE), "paused": (False, True),
    }  # fmt: skip
    for values in itertools.product(*choices.values()):
        found = diagnose(replace(EMPTY, **OLD, **dict(zip(choices, values, strict=True))))
        assert found.tone in ("warn", "bad") and found.next_step, values


def test_a_batch_that_a_worker_holds_may_be_waiting():
    stats = replace(EMPTY, consumers=1, leased=4, running=4, longest_us=MINUTE)
    assert "4 messages, which may be running or waiting" in diagnose(stats).sentence


@pytest.mark.parametrize("fields", [{}, WAITING, BUSY | OLD, {"paused": True}, {"failing": True}])
def test_no_other_cause_hides_a_loss(fields):
    found = diagnose(replace(EMPTY, **fields, recently_expired=197, recently_dropped=3))
    assert "197 messages recently expired" in found.sentence and "dropped 3" in found.sentence
