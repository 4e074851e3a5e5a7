"""Bounded counts: their rules against a model, and each backend against the same model."""

import random

import msgspec
import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi import counts
from coterie.protocols.mesi.home.resolve import resolve
from coterie.protocols.mesi.messages import (
    COUNT_MAX,
    COUNTED,
    FORGOTTEN,
    MOVING,
    PLAIN,
    REFUSED,
    SLIDING,
    UNDECIDED,
    CheckCount,
    Count,
    Set,
)
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.store import SAME_END, StoredValue
from coterie.protocols.mesi.validation import validate
from coterie.protocols.plugin import Failure, Moment

NAME = "c", "k"
WINDOW_US = 1_000_000


class Embedded:
    def __init__(self):
        self.machine = CacheMachine()
        self.time_us = self.number = 1

    def moment(self):
        self.number += 1
        return Moment(number=self.number, time_us=self.time_us)

    def apply(self, operation):
        return self.machine.apply(self.moment(), operation)

    def row(self):
        """The version, value and deadline."""
        row = self.machine.lookup(NAME)
        return row and (row.version, row.value, row.deadline_us)

    def stored(self):
        version, value, deadline_us = self.row() or (0, None, 0)
        if value is None or 0 < deadline_us <= self.time_us:
            return None
        return StoredValue(version, value, deadline_us - self.time_us if deadline_us else -1)

    def count(self, by=1, **fields):
        """Apply a count. A check before it must have given its result, or have seen its change."""
        count, before = Count(*NAME, by, **fields), self.stored() or StoredValue(0, None)
        checked = counts.check(count, before.value, before.ttl_us, before.version)
        result = self.apply(count)
        if (self.stored() or StoredValue(0, None)) != before:
            assert checked.outcome == UNDECIDED
        elif isinstance(result, Failure):
            assert checked == result
        else:
            assert (checked.outcome, checked.total) == (result.outcome, result.total)
        return result


class External(Embedded):
    saved = None

    def apply(self, operation):
        resolved = resolve(operation, self.stored())
        result = resolved if isinstance(resolved, Failure) else super().apply(resolved)
        if keep := self.machine.unsaved.pop(NAME, None):
            deadline_us = self.saved[2] if keep.ttl_us == SAME_END else keep.deadline_us
            self.saved = keep.version, keep.value, deadline_us
        return result

    def row(self):
        return self.saved


@pytest.fixture(params=[Embedded, External])
def backend(request):
    return request.param()


def pause(source):
    return source.choice([0, 1, 1_000, WINDOW_US // 10, WINDOW_US // 4, WINDOW_US // 2, WINDOW_US])


@pytest.mark.parametrize("seed", range(3))
def test_a_moving_window_is_the_list_of_its_additions(backend, seed):
    source, additions = random.Random(seed), []
    for _ in range(1_000):
        now_us = backend.time_us = backend.time_us + pause(source) * source.choice([0, 0, 1, 1, 2])
        additions = [(at_us, by) for at_us, by in additions if at_us > now_us - WINDOW_US]
        by = source.choice([0, 1, 1, 2, 6])
        fits = sum(amount for _, amount in additions) + by <= 5
        additions += [(now_us, by)] if fits and by else []
        result = backend.count(by, maximum=5, kind=MOVING, ttl_us=WINDOW_US)
        assert result.outcome == (COUNTED if fits else REFUSED)
        assert result.total == sum(amount for _, amount in additions)
        assert result.reset_us == (additions[0][0] + WINDOW_US - now_us if additions else 0)


def test_a_crowded_moving_window_is_bounded_and_frees_nothing_early(backend):
    step_us, per_window = 200, 5_000
    for number in range(1, 2 * per_window):
        backend.time_us += step_us
        total = backend.apply(Count(*NAME, kind=MOVING, ttl_us=WINDOW_US)).total
        assert 0 <= total - min(number, per_window) <= per_window // counts.TIMES_EXACT
        assert len(backend.stored().value) < 33_000


def test_a_window_seldom_sets_its_expiry(backend):
    """On a store, each new expiry slows the window's clock."""
    for kind, most in ((MOVING, 4), (SLIDING, 1)):
        deadlines = set()
        backend.time_us += 3 * WINDOW_US
        for _ in range(100):
            backend.time_us += WINDOW_US // 100
            backend.count(kind=kind, ttl_us=WINDOW_US)
            deadlines.add(backend.row()[2])
        assert len(deadlines) == most


@pytest.mark.parametrize("seed", range(3))
def test_a_sliding_window_weighs_the_previous_one(backend, seed):
    source, start_us, current, previous = random.Random(seed), None, 0, 0
    for _ in range(1_000):
        now_us = backend.time_us = backend.time_us + pause(source) * source.choice([0, 0, 1, 1, 2])
        if start_us is not None and now_us >= start_us + 2 * WINDOW_US:
            start_us, current, previous = None, 0, 0
        elif start_us is not None and now_us >= start_us + WINDOW_US:
            start_us, current, previous = start_us + WINDOW_US, 0, current
        weighed = previous * (start_us + WINDOW_US - now_us) // WINDOW_US if previous else 0
        by = source.choice([0, 1, 1, 2, 6])
        if (fits := weighed + current + by <= 5) and by:
            start_us, current = start_us or now_us, current + by
        result = backend.count(by, maximum=5, kind=SLIDING, ttl_us=WINDOW_US)
        assert result.outcome == (COUNTED if fits else REFUSED)
        assert (result.total, result.previous) == (weighed + current, previous)
        assert result.reset_us == (start_us + WINDOW_US - now_us if start_us else 0)


def test_a_plain_count_stays_within_its_bounds(backend):
    results = [backend.count(by, minimum=0, maximum=3) for by in (-1, 2, 2, 1, -4, -3)]
    assert [result.total for result in results] == [0, 2, 2, 3, 3, 0]
    assert [result.outcome for result in results] == [REFUSED, COUNTED] * 3
    assert [backend.count(COUNT_MAX).outcome, backend.count(1).outcome] == [COUNTED, REFUSED]


def test_only_an_addition_with_a_ttl_moves_the_expiry(backend):
    backend.count(ttl_us=100)
    backend.time_us += 10
    backend.count()
    backend.count(maximum=2, ttl_us=100)
    assert backend.stored().ttl_us == 90
    backend.count(ttl_us=100)
    assert backend.stored().ttl_us == 100
    backend.time_us += 100
    assert backend.count().total == 1 and backend.stored().ttl_us == -1


@pytest.mark.parametrize("kind", [PLAIN, MOVING, SLIDING])
def test_a_full_count_without_an_expiry_gets_one(backend, kind):
    fields = {"maximum": 1, "kind": kind, "ttl_us": WINDOW_US}
    backend.count(**fields)
    backend.apply(Set(*NAME, backend.stored().value))
    assert backend.count(**fields).outcome == REFUSED
    backend.time_us += 2 * WINDOW_US
    assert backend.count(**fields).outcome == COUNTED


def test_a_remembered_id_counts_once_even_at_the_bound(backend):
    for number in range(counts.IDS_KEPT + 1):
        backend.count(id=b"%d" % number)
    total = counts.IDS_KEPT + 1
    repeat = backend.count(id=b"1", maximum=total)
    assert (repeat.outcome, repeat.total) == (COUNTED, total)
    assert backend.count(id=b"0").total == total + 1


def test_a_count_keeps_the_ids_from_the_named_one_on(backend):
    assert backend.count(id=b"1", after=b"0").outcome == FORGOTTEN
    backend.count(id=b"0")
    for number in range(1, counts.IDS_MAX):
        assert backend.count(id=b"%d" % number, after=b"0").outcome == COUNTED
    assert backend.count(id=b"1", after=b"0").total == counts.IDS_MAX
    assert backend.count(id=b"new", after=b"0").outcome == FORGOTTEN
    backend.count(id=b"new", after=b"998")
    stored = msgspec.msgpack.decode(backend.stored().value)
    assert stored == [counts.IDS_MAX + 1, [b"new", b"999", b"998"]]
    assert backend.count(id=b"newer", after=b"997").outcome == FORGOTTEN


@pytest.mark.parametrize("kind", [PLAIN, MOVING, SLIDING])
@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"7",
        b"\x91" * 100_000,
        *map(
            msgspec.msgpack.encode,
            [
                (1, [b"x" * 33]),
                ("moving", 1, 0, b"odd"),
                ("moving", 0, 1 << 63, b""),
                ("sliding", -1, 0),
                ("sliding", 1, 1, 1),
            ],
        ),
    ],
    ids=lambda value: repr(value[:12]),
)
def test_a_value_that_is_no_count_is_refused_and_kept(backend, kind, value):
    backend.apply(Set(*NAME, value))
    assert backend.count(kind=kind, ttl_us=WINDOW_US) == counts.NO_COUNT
    assert backend.stored().value == value


@pytest.mark.parametrize(
    "value",
    [
        ("moving", COUNT_MAX, 1 << 62, (b"\x80" + bytes(7)) * 6),
        ("sliding", COUNT_MAX, COUNT_MAX),
        ((1 << 64) - 1, []),
    ],
)
def test_a_crafted_value_gives_a_result_that_can_be_sent(backend, value):
    backend.apply(Set(*NAME, msgspec.msgpack.encode(value), 2 * WINDOW_US))
    for kind in (PLAIN, MOVING, SLIDING):
        assert msgspec.msgpack.encode(backend.count(kind=kind, ttl_us=WINDOW_US))


@pytest.mark.parametrize(
    "fields",
    [
        {"kind": 3, "ttl_us": 1},
        {"kind": MOVING},
        {"kind": SLIDING, "ttl_us": 1, "by": -1},
        {"kind": MOVING, "ttl_us": 1, "id": b"x"},
        {"after": bytes(33)},
        {"maximum": COUNT_MAX + 1},
        {"ttl_us": -1},
    ],
    ids=str,
)
def test_an_invalid_count_is_refused_before_the_log(fields):
    count = Count(*NAME, **fields)
    assert validate(count).code is validate(CheckCount(count)).code is Code.MALFORMED
