"""The linearizability checker accepts valid histories and rejects invalid ones."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.bench.verification.histories.history import Record, UnreadableHistory, decode, encode
from coterie.bench.verification.histories.linearizability import (
    Linearizable,
    NotLinearizable,
    Undecided,
    Verdict,
    check,
    check_key,
)
from coterie.bench.verification.histories.models import Fence, Lock, Register, VolatileRegister
from coterie.bench.verification.histories.window import explain

from support.histories import NEVER, Cache, cache_histories, explained, op, without_versions


def seen(value: Any, version: int | None = None) -> dict[str, Any]:
    return {"value": value} if version is None else {"value": value, "version": version}


def passes(verdict: Verdict) -> bool:
    assert not isinstance(verdict, Undecided)
    return isinstance(verdict, Linearizable)


# The file


def test_a_later_line_takes_the_place_of_an_earlier_one() -> None:
    requested = op("a", 1, NEVER, "set", value=1)
    done = msgspec.structs.replace(requested, returned=5, outcome="done", result=7)
    other = op("b", 0, 9, "get", seen("x"))
    lines = [encode(requested), encode(other), encode(done)]
    assert decode(lines) == [other, done]
    assert decode(lines[:2]) == [other, requested]
    assert decode([*lines[:2], lines[2][:-5]]) == [other, requested]  # killed while it wrote


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (b"{}\n", "line 1 is no record"),
        (b'{"process": 1}\n', "line 1 is no record"),
        (b'{"process": "\xff"}\n', "line 1 is no record"),
        (encode(op("a", 5, 4, "get")), "returned before it was invoked"),
        (encode(op("a", 5, NEVER, "get", outcome="done")), "has not returned"),
    ],
)
def test_a_malformed_history_is_refused(line: bytes, text: str) -> None:
    with pytest.raises(UnreadableHistory, match=text):
        decode([line])


# Registers

CLEAN_KEYS = {
    "one after the other": [
        op("a", 0, 1, "get", None),
        op("a", 2, 3, "set", 4, value="x"),
        op("b", 4, 5, "get", seen("x", 4)),
        op("a", 6, 7, "cas", 9, value="y", version=4),
        op("b", 8, 9, "cas", None, value="z", version=4),
        op("b", 10, 11, "delete", True),
        op("a", 12, 13, "delete", False),
        op("a", 14, 15, "incr", 1),
        op("b", 16, 17, "incr", 3, by=2),
        op("b", 18, 19, "add", False, value=1),
    ],
    "a read sees either of two writes": [
        op("a", 0, 9, "set", 1, value="x"),
        op("b", 0, 9, "set", 2, value="y"),
        op("c", 5, 6, "get", seen("y", 2)),
        op("c", 7, 8, "get", seen("y", 2)),
    ],
    "an unknown write comes late": [
        op("a", 0, 1, "set", 1, value="x"),
        op("b", 2, NEVER, "set", value="y"),
        op("c", 3, 4, "get", seen("x", 1)),
        op("c", 5, 6, "get", seen("y", 8)),
    ],
    "an unknown write never comes": [
        op("a", 0, 1, "set", 1, value="x"),
        op("b", 2, NEVER, "set", value="y"),
        op("c", 3, 4, "get", seen("x", 1)),
    ],
    "what was refused is not there": [
        op("b", 2, 3, "set", value="y", outcome="refused"),
        op("c", 4, 5, "get", None),
    ],
    "a version that only a read tells": [
        op("a", 0, 1, "add", True, value="x"),
        op("b", 2, 3, "get", seen("x", 17)),
        op("b", 4, 5, "cas", 18, value="y", version=17),
    ],
}
BAD_KEYS = {
    "a stale read": [
        op("a", 0, 1, "set", 1, value="x"),
        op("a", 2, 3, "set", 2, value="y"),
        op("b", 4, 5, "get", seen("x", 1)),
    ],
    "a lost write": [op("a", 0, 1, "set", 1, value="x"), op("a", 2, 3, "get", None)],
    "a value nobody wrote": [op("a", 0, 1, "set", 1, value="x"), op("a", 2, 3, "get", seen("z"))],
    "a read from the future": [op("a", 0, 1, "get", seen("x")), op("a", 2, 3, "set", value="x")],
    "a refused write that was done": [
        op("a", 0, 1, "set", value="x", outcome="refused"),
        op("a", 2, 3, "get", seen("x")),
    ],
    "an unknown write that comes and goes": [
        op("a", 0, 1, "set", 1, value="x"),
        op("b", 2, NEVER, "set", value="y"),
        op("c", 3, 4, "get", seen("y", 5)),
        op("c", 5, 6, "get", seen("x", 1)),
    ],
    "two reads that disagree on the order": [
        op("a", 0, 9, "set", value="x"),
        op("b", 0, 9, "set", value="y"),
        op("c", 1, 2, "get", seen("x")),
        op("d", 3, 4, "get", seen("y")),
        op("d", 5, 6, "get", seen("x")),
    ],
    "two who swap the same version": [
        op("a", 0, 1, "set", 1, value="x"),
        op("a", 2, 9, "cas", 3, value="y", version=1),
        op("b", 2, 9, "cas", 4, value="z", version=1),
    ],
    "a swap refused though it matched": [
        op("a", 0, 1, "set", 1, value="x"),
        op("b", 2, 3, "cas", None, value="y", version=1),
    ],
    "a version that falls": [
        op("a", 0, 1, "set", 5, value="x"),
        op("a", 2, 3, "set", 4, value="y"),
    ],
    "a version that stays": [
        op("a", 0, 1, "set", 5, value="x"),
        op("a", 2, 3, "delete", True),
        op("a", 4, 5, "set", 5, value="x"),
    ],
    "a value under another version": [
        op("a", 0, 1, "set", 5, value="x"),
        op("a", 2, 3, "get", seen("x", 6)),
    ],
    "added twice": [
        op("a", 0, 9, "add", True, value="x"),
        op("b", 0, 9, "add", True, value="y"),
    ],
    "not added though there was none": [op("a", 0, 1, "add", False, value="x")],
    "deleted twice": [
        op("a", 0, 1, "set", 1, value="x"),
        op("a", 2, 9, "delete", True),
        op("b", 2, 9, "delete", True),
    ],
    "counted twice as one": [op("a", 0, 9, "incr", 1), op("b", 0, 9, "incr", 1)],
    "counted, and applied twice": [op("a", 0, 1, "incr", 1), op("a", 2, 3, "incr", 3)],
}


@pytest.mark.parametrize("name", CLEAN_KEYS)
def test_clean_histories_of_a_key_pass(name: str) -> None:
    assert passes(check_key(CLEAN_KEYS[name], Register()))


@pytest.mark.parametrize("name", BAD_KEYS)
def test_bad_histories_of_a_key_are_caught(name: str) -> None:
    assert not passes(check_key(BAD_KEYS[name], Register()))


def test_keys_are_checked_apart() -> None:
    good = [msgspec.structs.replace(r, key="good") for r in CLEAN_KEYS["one after the other"]]
    found = check([*good, *BAD_KEYS["a stale read"]], Register())
    assert {key: passes(verdict) for key, verdict in found.items()} == {"good": True, "k": False}


@settings(deadline=None)
@given(cache_histories())
def test_any_linearizable_register_history_passes(records: list[Record]) -> None:
    assert passes(check_key(records, Register()))
    assert passes(check_key(without_versions(records), Register()))


@settings(max_examples=300, deadline=None)
@given(cache_histories(most=5), st.data())
def test_an_altered_result_is_caught_when_no_order_gives_it(
    records: list[Record], data: st.DataObject
) -> None:
    """The oracle tries every order by hand, on another object than the model."""
    records = without_versions([r for r in records if r.action != "cas"])
    responded = [place for place, record in enumerate(records) if record.outcome == "done"]
    if responded:
        place = data.draw(st.sampled_from(responded))
        record = records[place]
        other: Any = {
            "get": st.one_of(st.none(), st.integers(1, 6).map(seen)),
            "set": st.none(),
            "incr": st.integers(1, 12),
        }.get(record.action, st.booleans())
        records[place] = msgspec.structs.replace(record, result=data.draw(other))

    class Untold(Cache):
        """Answers as `without_versions` has it."""

        def get(self) -> Any:
            return None if self.value is None else {"value": self.value}

        def set(self, value: Any) -> Any:
            self.write(value)

    assert passes(check_key(records, Register())) == explained(records, Untold)


@settings(max_examples=60)
@given(cache_histories(most=16), st.data())
def test_the_window_is_a_contradiction_in_itself(
    records: list[Record], data: st.DataObject
) -> None:
    """Whatever was altered: the window's records alone, from any state, cannot be explained; nor
    is it caught before its end."""
    place = data.draw(st.integers(0, len(records) - 1))
    value = 1000  # nothing adds up to that
    records[place] = msgspec.structs.replace(
        records[place], action="get", arguments={}, result=seen(value), outcome="done",
        returned=records[place].invoked + 20,
    )  # fmt: skip
    verdict = check_key(records, Register())
    assert isinstance(verdict, NotLinearizable)
    window = explain(verdict.records, Register())
    assert window.culprit in window.records
    assert window.start <= window.culprit.invoked <= (window.culprit.until or 0) == window.end
    before = [r for r in verdict.records if r.invoked <= window.end and r != window.culprit]
    cut = [r if (r.until or 0) < window.end else _open(r) for r in before]
    assert passes(check_key(cut, Register()))
    reaching = [r for r in before if (r.until or window.end) >= window.start]
    own = [*(r if r in window.records else _open(r) for r in reaching), window.culprit]
    model = Register()
    state = model.initial() if window.from_initial else model.anything()
    assert not passes(check_key(own, model, initial=state))


def _open(record: Record) -> Record:
    """It may or may not take effect; if so, with the result it had."""
    return msgspec.structs.replace(record, returned=None)


def test_the_window_leaves_out_what_does_not_matter() -> None:
    early = [op("a", 10 * n, 10 * n + 5, "set", n + 1, value=f"v{n}") for n in range(50)]
    late = [
        op("b", 1000, 1001, "set", 900, value="x"),
        op("b", 1002, 1003, "set", 901, value="y"),
        op("a", 1004, 1005, "get", seen("x", 900)),
        op("a", 1006, 1007, "get", seen("y", 901)),
    ]
    window = explain([*early, *late], Register())
    assert window.records == late[1:3]
    assert not window.from_initial


def test_memory_is_bounded_and_said_so() -> None:
    """Many writes of which nobody knows, and a read that none explains: every subset is tried."""
    unknown = [op(f"p{n}", 0, NEVER, "set", value=n) for n in range(16)]
    records = [*unknown, op("r", 1, 2, "get", seen("z"))]
    verdict = check_key(records, Register(), configurations_max=1000)
    assert verdict == Undecided(17, 1000)


def test_a_long_history_costs_little() -> None:
    """Ten processes at once, two thousand operations of one key, one in fifty unknown."""
    cache = Cache()
    records = []
    for place in range(2000):
        lost = place % 50 == 0
        result = cache.do("set", {"value": place}) if place % 3 == 0 else cache.do("get", {})
        action, arguments = ("set", {"value": place}) if place % 3 == 0 else ("get", {})
        until = None if lost else 10 * place + 50
        records.append(
            op(f"p{place % 10}", 10 * place - 40, until, action, None if lost else result,
               **arguments)
        )  # fmt: skip
    verdict = check_key(records, Register())
    assert isinstance(verdict, Linearizable)
    assert verdict.configurations < 50_000


# Fences

CLEAN_FENCES = {
    "tokens rise": [
        op("a", 0, 1, "check", True, token=3),
        op("a", 2, 3, "check", True, token=3),
        op("b", 4, 5, "check", True, token=8),
        op("a", 6, 7, "check", False, token=3),
    ],
    "an unknown one may have passed": [
        op("a", 0, NEVER, "check", token=9),
        op("b", 1, 2, "check", True, token=5),
        op("b", 3, 4, "check", False, token=5),
    ],
}
BAD_FENCES = {
    "a stale one passes": [
        op("a", 0, 1, "check", True, token=8),
        op("b", 2, 3, "check", True, token=7),
    ],
    "one is refused for nothing": [op("a", 0, 1, "check", False, token=7)],
    "one is refused for what came after": [
        op("a", 0, 1, "check", False, token=7),
        op("b", 2, 3, "check", True, token=8),
    ],
    "an equal one is refused": [
        op("a", 0, 1, "check", True, token=8),
        op("b", 2, 3, "check", False, token=8),
    ],
    "an acknowledged one is forgotten": [
        op("a", 0, 1, "check", True, token=8),
        op("b", 2, 3, "check", False, token=6),
        op("b", 4, 5, "check", True, token=7),
    ],
}


@pytest.mark.parametrize("name", CLEAN_FENCES)
def test_clean_histories_of_a_fence_pass(name: str) -> None:
    assert passes(check_key(CLEAN_FENCES[name], Fence()))


@pytest.mark.parametrize("name", BAD_FENCES)
def test_bad_histories_of_a_fence_are_caught(name: str) -> None:
    assert not passes(check_key(BAD_FENCES[name], Fence()))
    explain(BAD_FENCES[name], Fence())


# Locks


def take(process: str, invoked: int, returned: int, token: int | None, shared: bool = False) -> Any:
    return op(process, invoked, returned, "acquire", token, shared=shared)


def back(process: str, grant: int, known: int, returned: int | None = None) -> Any:
    """The grant of the acquire invoked at `grant`, known to be held until `known`."""
    return op(process, known, returned, "release", number=known + 1000, grant=grant)


CLEAN_LOCKS = {
    "one after the other": [
        take("a", 0, 1, 5), back("a", 0, 4, 6),
        take("b", 2, 5, 7), back("b", 2, 8, 9),
        take("c", 3, 10, None),
    ],
    "shared, then alone": [
        take("a", 0, 1, 5, True), take("b", 0, 2, 5, True),
        back("a", 0, 3, 4), back("b", 0, 9, 10),
        take("c", 3, 11, 8), back("c", 3, 12, 13),
    ],
    "shared again under another token": [
        take("a", 0, 1, 5, True), back("a", 0, 2, 3), take("b", 4, 5, 9, True),
    ],
    "a holder that died": [
        take("a", 0, 1, 5), back("a", 0, 1), take("b", 2, 9, 7),
    ],
    "a holder that lost it, and another before it knew": [
        take("a", 0, 1, 5), back("a", 0, 6), take("b", 2, 6, 7),
    ],
    "an era kept by one nobody heard of": [
        take("a", 0, 1, 5, True), back("a", 0, 2, 3),
        op("x", 1, NEVER, "acquire", shared=True),
        take("b", 4, 5, 5, True),
    ],
    "upgraded and downgraded": [
        take("a", 0, 1, 5, True), op("a", 2, 3, "upgrade", 8, grant=0),
        op("a", 4, 5, "downgrade", grant=0), take("b", 4, 7, 8, True), back("a", 0, 8, 9),
    ],
    "an upgrade nobody knows of": [
        take("a", 0, 1, 5, True), op("a", 2, NEVER, "upgrade", grant=0), back("a", 0, 3, 4),
        take("b", 5, 6, 9),
    ],
}  # fmt: skip
BAD_LOCKS = {
    "two hold it": [
        take("a", 0, 1, 5), back("a", 0, 6, 7), take("b", 2, 3, 7), back("b", 2, 4, 5),
    ],
    "two hold it, the second still": [
        take("a", 0, 1, 5), back("a", 0, 6), take("b", 2, 3, 7), back("b", 2, 8, 9),
    ],
    "shared and alone at once": [
        take("a", 0, 1, 5, True), back("a", 0, 6, 7), take("b", 2, 3, 7), back("b", 2, 4, 5),
    ],
    "alone and shared at once": [
        take("a", 0, 1, 5), back("a", 0, 6, 7), take("b", 2, 3, 7, True), back("b", 2, 4, 5),
    ],
    "a token that falls": [
        take("a", 0, 1, 5), back("a", 0, 2, 3), take("b", 4, 5, 4),
    ],
    "a token given twice": [
        take("a", 0, 1, 5), back("a", 0, 2, 3), take("b", 4, 5, 5),
    ],
    "shared under two tokens": [
        take("a", 0, 1, 5, True), back("a", 0, 9, 10), take("b", 2, 3, 7, True),
        back("b", 2, 9, 10),
    ],
    "shared under the token of one that held it alone": [
        take("a", 0, 1, 5), back("a", 0, 2, 3), take("b", 4, 5, 5, True),
    ],
    "an upgrade beside another": [
        take("a", 0, 1, 5, True), take("b", 0, 1, 5, True), back("b", 0, 9, 10),
        op("a", 2, 3, "upgrade", 8, grant=0),
    ],
    "an upgrade without a new token": [
        take("a", 0, 1, 5, True), op("a", 2, 3, "upgrade", 5, grant=0),
    ],
    "shared with one that upgraded": [
        take("a", 0, 1, 5, True), op("a", 2, 3, "upgrade", 8, grant=0), back("a", 0, 9, 10),
        take("b", 4, 5, 8, True), back("b", 4, 6, 7),
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", CLEAN_LOCKS)
def test_clean_histories_of_a_lock_pass(name: str) -> None:
    assert passes(check_key(CLEAN_LOCKS[name], Lock()))


@pytest.mark.parametrize("name", BAD_LOCKS)
def test_bad_histories_of_a_lock_are_caught(name: str) -> None:
    assert not passes(check_key(BAD_LOCKS[name], Lock()))
    explain(BAD_LOCKS[name], Lock())


@st.composite
def lock_histories(draw: st.DrawFn) -> list[Record]:
    """Eras one after the other, each of one holder or of some that share it."""
    records: list[Record] = []
    time, token = 0, 0
    for era in range(draw(st.integers(1, 8))):
        shared = draw(st.booleans())
        token += draw(st.integers(1, 3))
        holders = draw(st.integers(1, 3)) if shared else 1
        begun = [time + draw(st.integers(0, 5)) for _ in range(holders)]
        ended = [max(begun) + draw(st.integers(1, 9)) for _ in range(holders)]
        for place, (taken, freed) in enumerate(zip(begun, ended, strict=True)):
            process = f"e{era}p{place}"
            invoked = taken - draw(st.integers(0, 30))
            returned = draw(st.integers(taken, freed))
            known = draw(st.integers(returned, freed))
            confirmed = draw(st.one_of(st.none(), st.integers(freed, freed + 30)))
            records.append(op(process, invoked, returned, "acquire", token, shared=shared))
            records.append(
                op(process, known, confirmed, "release", number=known + 999, grant=invoked)
            )
        time = max(ended)
    return records


@settings(deadline=None)
@given(lock_histories())
def test_any_linearizable_lock_history_passes(records: list[Record]) -> None:
    assert passes(check_key(records, Lock()))


@settings(max_examples=300, deadline=None)
@given(lock_histories(), st.data())
def test_a_token_altered_is_caught(records: list[Record], data: st.DataObject) -> None:
    """Whoever held it alone gets the token of the era before, or of the one after."""
    alone = [r for r in records if r.action == "acquire" and not r.arguments["shared"]]
    tokens = sorted({r.result for r in records if r.action == "acquire"})  # type: ignore[type-var]
    if not alone or len(tokens) < 2:
        return
    record = data.draw(st.sampled_from(alone))
    other = data.draw(st.sampled_from([t for t in tokens if t != record.result]))
    altered = [msgspec.structs.replace(r, result=other) if r is record else r for r in records]
    assert not passes(check_key(altered, Lock()))


@pytest.mark.parametrize(("reads", "good"), [("bb--", True), ("b-b", False), ("-a", False)])
def test_a_volatile_value_may_vanish_but_not_return(reads, good):
    steps = [("set", {"value": value}, None) for value in "ab"]
    steps += [("get", {}, None if seen == "-" else {"value": seen}) for seen in reads]
    records = [
        Record(process="p", number=n, key="k", action=action, arguments=arguments, invoked=2 * n,
               returned=2 * n + 1, outcome="done", result=result)
        for n, (action, arguments, result) in enumerate(steps)
    ]  # fmt: skip
    assert isinstance(check_key(records, VolatileRegister()), NotLinearizable) is not good
