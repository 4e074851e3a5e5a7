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
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, field_validator

import coterie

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
    assert len(calls) == len(VALUES)
    assert len(list(cache.items())) == len(VALUES) - 1, "the two equal prices share a key"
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


def test_an_endpoint_with_postponed_annotations(client, name):
    app = FastAPI()

    @app.post("/")
    @client.cache(name).memoize()
    def find(search: "Search") -> "Search":
        return search

    assert find.__globals__ is globals(), "FastAPI 0.118 looks there"
    assert TestClient(app).post("/", json={"text": "a"}).json() == {"text": "a"}
