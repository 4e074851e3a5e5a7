"""Memoization of pydantic models and dataclasses, with and without a codec."""

import dataclasses
import datetime
import functools
import string
import uuid
from typing import Generic, TypeVar

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr, field_validator

import coterie
from coterie.clients.cache.results import ResultCodec

from support.fixtures import module_client  # noqa: F401

T = TypeVar("T")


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


class Page(BaseModel, Generic[T]):
    items: list[T]


class Login(BaseModel):
    password: SecretStr


@dataclasses.dataclass
class Order:
    prices: tuple


PRICE = Price(Cents=100, at="2030-01-01T00:00:00+02:00", source="https://example.com/a", note="x")
VALUES = [
    Price(Cents=1),
    Price(Cents=1, cost=0),
    Price(Cents=1, cost=5),
    PRICE,
    {"all": [PRICE, None]},
    Page[Price](items=[PRICE]),
    RootModel[list[int]]([1]),
    Order((PRICE,)),
]


@pytest.mark.parametrize("codec", [None, "json", "msgpack"])
def test_models_as_arguments_and_results(client, codec):
    calls, cache = [], client.cache(f"models/{uuid.uuid4()}", codec=codec)

    @cache.memoize(key=lambda value: value)
    def echo(value):
        calls.append(value)
        return value

    for _ in range(2):
        results = [echo(value) for value in VALUES]
        assert results == VALUES and list(map(type, results)) == list(map(type, VALUES))
        assert [one.model_fields_set for one in results[:2]] == [{"cents"}, {"cents", "cost"}]
    assert len(calls) == len(VALUES) == len(list(cache.items()))
    assert echo.invalidate(PRICE) and not echo.invalidate(PRICE)


class Search(BaseModel):
    text: str

    @functools.cached_property
    def words(self):
        return self.text.split()


def test_reading_a_cached_property_keeps_the_key():
    search = Search(text="a b")
    before = coterie.key(search)
    assert search.words and coterie.key(search) == before != coterie.key(Search(text="a"))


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


class Letter(BaseModel):
    @functools.cached_property
    def template(self):
        return string.Template("Dear $name")

    @functools.cached_property
    def key(self):
        return coterie.key(self)


@pytest.mark.parametrize("attribute", ["template", "key"])
def test_a_cached_property_may_be_any_object_and_use_the_key(attribute):
    letter = Letter()
    assert getattr(letter, attribute) and coterie.key(letter) == coterie.key(Letter())


def test_a_generic_result_is_decoded_by_a_process_that_never_encoded_one(monkeypatch):
    result = RootModel[Search](Search(text="a"))
    data, _ = ResultCodec().dumps(result)
    monkeypatch.setattr("coterie.clients.cache.results._classes", {})
    copy = ResultCodec().loads(data, True)
    assert copy == result and type(copy) is type(result)


def test_an_endpoint_with_postponed_annotations(client, name):
    app = FastAPI()

    @app.post("/")
    @client.cache(name).memoize()
    def find(search: "Search") -> "Search":
        return search

    assert find.__globals__ is globals(), "FastAPI 0.118 looks there"
    assert TestClient(app).post("/", json={"text": "a"}).json() == {"text": "a"}
