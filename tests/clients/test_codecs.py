"""Values as bytes, and keys of calls."""

from __future__ import annotations

import datetime
import enum
import functools
import json
import os
import subprocess
import sys
import uuid
from decimal import Decimal
from typing import Any

import pytest

import coterie
from coterie.clients.cache.call_keys import CallKeys
from coterie.clients.cache.keys import KEY_BYTES_MAX
from coterie.clients.codecs import VALUE_BYTES_MAX, encoder_of
from coterie.protocols.lock.plugin import is_valid_name


class Colour(enum.IntEnum):
    RED = 1


class Odd:
    pass


DIFFERENT = [
    ((), {}),
    ((1,), {}),
    ((1.0,), {}),
    ((True,), {}),
    (("1",), {}),
    ((b"1",), {}),
    ((None,), {}),
    (("None",), {}),
    ((Decimal(1),), {}),
    ((Colour.RED,), {}),
    ((1, 2), {}),
    (((1, 2),), {}),
    (([1, 2],), {}),
    (((1,), 2), {}),
    (({1, 2},), {}),
    (({1: 2},), {}),
    (({"a": 1},), {}),
    ((), {"a": 1}),
    (("a", 1), {}),
    (("a=1",), {}),
    ((), {"a": 1, "b": 2}),
    ((), {"a=1,b": 2}),
    ((), {"'a": 1, "b'": 2}),
    ((((),),), {}),
    (((),), {}),
    ((set(),), {}),
    (({},), {}),
    ((datetime.date(2026, 1, 2),), {}),
    ((datetime.datetime(2026, 1, 2),), {}),
    ((uuid.UUID(int=7),), {}),
    (("x" * 300,), {}),
    (("x" * 301,), {}),
    (("\n",), {}),
    (("\\n",), {}),
    (("ü\udc80",), {}),
]


def test_different_calls_have_different_keys() -> None:
    keys = [coterie.key(*args, **kwargs) for args, kwargs in DIFFERENT]
    assert len(set(keys)) == len(keys)
    assert all(is_valid_name(key) and len(key.encode()) <= KEY_BYTES_MAX for key in keys)


def test_the_order_of_names_and_of_sets_does_not_matter() -> None:
    assert coterie.key(a=1, b=2) == coterie.key(b=2, a=1)
    assert coterie.key({"x", "y", "z"}) == coterie.key({"z", "y", "x"})
    assert coterie.key({"x": 1, "y": 2}) == coterie.key({"y": 2, "x": 1})
    assert coterie.key(1, "a", x=None) == "(1,'a',x=None)"


def test_a_key_is_the_same_in_every_process() -> None:
    code = "import coterie; print(coterie.key({'x', 'y', 'z'}, {'b': 1.5}, u=('ä' * 300,)))"
    reported = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(reported) == 1


@pytest.mark.parametrize("value", [Odd(), [Odd()], {"a": Odd()}, lambda: None])
def test_a_value_without_a_stable_key_is_refused(value: object) -> None:
    with pytest.raises(TypeError, match="no stable key"):
        coterie.key(value)


def test_a_memoized_call_has_the_name_of_its_function() -> None:
    def odd(*args, **kwargs): ...

    key_of = CallKeys(odd, None).of
    key = key_of((1,), {})
    assert ".odd(" in key and key.endswith("(1)") and is_valid_name(key)
    long = key_of(("x" * 180,), {"y" * 100: 1})
    assert is_valid_name(long) and long != key_of(("x" * 180,), {"y" * 100: 2})


def test_closures_over_different_values_have_different_keys() -> None:
    def name_of(function):
        return CallKeys(function, None).of((1,), {})

    def times(factor: int) -> Any:
        def multiplied(x: int) -> int:
            return x * factor

        return multiplied

    def between(low: int | None = None, high: int | None = None, open: bool = False) -> Any:
        @functools.wraps(times)
        def within(x: int) -> bool:
            return open or (low or 0) < x < (high or 9)

        @functools.wraps(within)
        def wrapper(x: int) -> bool:
            return within(x)

        return wrapper

    assert name_of(times(2)) == name_of(times(2)) != name_of(times(3))
    assert len({name_of(between(**{k: 1})) for k in ("low", "high", "open")}) == 3
    with pytest.raises(TypeError, match="use def"):
        name_of(lambda: None)
    with pytest.raises(TypeError, match="captures a lambda"):
        name_of(times(lambda: None))


class Token(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "Token(***)"


def test_a_key_does_not_depend_on_a_masking_repr() -> None:
    assert coterie.key(Token("alice")) != coterie.key(Token("bob"))


def test_tuples_that_were_keys_are_keys_again() -> None:
    encoder = encoder_of("msgpack")
    assert encoder.loads is not None
    value = {(1, ("a", 2)): {"b": [3]}}
    assert encoder.loads(encoder.dumps(value)) == value


@pytest.mark.parametrize("value", [{"a": [1, None, "ü"]}, [], "text", 1.5, None, True])
@pytest.mark.parametrize("codec", ["json", "msgpack", json])
def test_a_codec_gives_back_what_it_was_given(codec: Any, value: object) -> None:
    encoder = encoder_of(codec)
    data = encoder.dumps(value)
    assert isinstance(data, bytes) and encoder.loads is not None
    assert encoder.loads(data) == value and encoder.loads(data) is not data


def test_msgpack_has_bytes_and_numbers_for_keys() -> None:
    encoder = encoder_of("msgpack")
    assert encoder.loads is not None
    assert encoder.loads(encoder.dumps({1: b"x"})) == {1: b"x"}


@pytest.mark.parametrize("value", [b"x", bytearray(b"x"), memoryview(b"x")])
def test_without_a_codec_values_are_bytes(value: object) -> None:
    encoder = encoder_of(None)
    assert encoder.dumps(value) == b"x" and encoder.loads is None


@pytest.mark.parametrize("value", ["text", 1, None, [b"x"]])
def test_without_a_codec_anything_else_is_refused(value: object) -> None:
    with pytest.raises(TypeError, match="a value must be bytes"):
        encoder_of(None).dumps(value)


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_a_value_that_a_codec_cannot_encode_names_its_type_and_the_next_step(codec: Any) -> None:
    with pytest.raises(TypeError, match=r"Decimal.*model_dump\(mode='json'\)") as raised:
        encoder_of(codec).dumps({"total": Decimal(1)})
    assert raised.type is TypeError


def test_an_oversized_value_is_refused() -> None:
    assert len(encoder_of(None).dumps(b"x" * VALUE_BYTES_MAX)) == VALUE_BYTES_MAX
    with pytest.raises(coterie.TooLarge, match="1048577 bytes"):
        encoder_of(None).dumps(b"x" * (VALUE_BYTES_MAX + 1))


def test_an_invalid_codec_is_refused() -> None:
    with pytest.raises(ValueError, match="'pickle'"):
        encoder_of("pickle")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="dumps and loads"):
        encoder_of(Odd())  # type: ignore[arg-type]

    class Numbers:
        dumps = staticmethod(len)
        loads = staticmethod(int)

    with pytest.raises(TypeError, match="gave int"):
        encoder_of(Numbers()).dumps(b"x")  # type: ignore[arg-type]
