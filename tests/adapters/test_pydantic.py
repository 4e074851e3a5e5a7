"""Memoization of pydantic models and dataclasses, with and without a codec."""

import datetime
import functools

import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr, field_validator

import coterie
from coterie.clients.cache.results import ResultCodec

from support.fixtures import module_client  # noqa: F401


class Price(BaseModel):
    model_config = ConfigDict(extra="allow")
    cents: int = Field(alias="Cents")
    cost: int = Field(0, exclude=True)
    at: datetime.datetime | None = None
    source: HttpUrl | None = None

    @field_validator("cents")
    @classmethod
    def add_tax(cls, cents):
        return cents + 10


class Login(BaseModel):
    password: SecretStr


PRICE = Price(Cents=100, at="2030-01-01T00:00:00+02:00", source="https://example.com/a", note="x")


class Search(BaseModel):
    text: str

    @functools.cached_property
    def words(self):
        return self.text.split()


class Ids(RootModel[list[int]]):
    _tenant: str = "a"


def test_a_root_models_private_attributes_are_in_its_key():
    ours, theirs = Ids([1]), Ids([1])
    theirs._tenant = "b"
    assert coterie.key(ours) != coterie.key(theirs)


class Guarded(BaseModel):
    _lock: object = None

    def __getstate__(self):
        return {**super().__getstate__(), "__pydantic_private__": {}}


def test_a_private_attribute_that_the_models_state_omits_is_in_its_key():
    locked = Guarded()
    locked._lock = object()
    with pytest.raises(TypeError, match="no stable key"):
        coterie.key(locked)


def test_a_secret_enters_no_key_and_no_result():
    login = Login(password="a")
    for refuses in (coterie.key, ResultCodec().dumps):
        with pytest.raises(TypeError):
            refuses(login)


def test_another_process_decodes_a_model_unless_it_has_a_new_field():
    data, _ = ResultCodec().dumps(PRICE)
    assert ResultCodec().loads(data, True) == PRICE
    with pytest.raises(TypeError, match="new fields"):
        ResultCodec().loads(data.replace(b"cost", b"gone"), True)


def test_a_generic_result_is_decoded_by_a_process_that_never_encoded_one(monkeypatch):
    result = RootModel[Search](Search(text="a"))
    data, _ = ResultCodec().dumps(result)
    monkeypatch.setattr("coterie.clients.cache.results._classes", {})
    copy = ResultCodec().loads(data, True)
    assert copy == result and type(copy) is type(result)
