"""Seeded arguments and results for `memoize`, and a program that checks them against a cluster.

Values come in families of look-alikes: they are equal, or print alike, or differ in hidden state.
The check reads them as a program would, with none of the product's introspection.
"""

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import enum
import functools
import gc
import ipaddress
import itertools
import json
import pathlib
import pickle
import random
import re
import types
import uuid
import warnings
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from fractions import Fraction
from typing import Any, Generic, TypeVar
from zoneinfo import ZoneInfo

import pydantic
import sqlmodel
from dateutil import tz
from sqlalchemy.orm.exc import DetachedInstanceError

import coterie
from coterie.clients.cache import results
from coterie.clients.cache.call_keys import CallKeys
from coterie.clients.codecs import encoder_of

T = TypeVar("T")
Point = collections.namedtuple("Point", "x y")
Access = enum.Flag("Access", "READ WRITE")
Level = enum.IntEnum("Level", "LOW HIGH")
UUID = uuid.UUID(int=1)


@dataclasses.dataclass
class Box:
    item: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    item: Any


class Slotted(Box):
    __slots__ = ("_tenant",)


@dataclasses.dataclass
class Rows(list):
    item: Any = None


class Text(str): ...


class Pair(Point): ...


class Masked(datetime.datetime):
    def __repr__(self):
        return "Masked"


class Zone(datetime.tzinfo):
    def __repr__(self):
        return "Zone"


class Status(enum.Enum):
    OK = 0

    @classmethod
    def _missing_(cls, value):
        member = object.__new__(cls)
        member._name_, member._value_ = "UNKNOWN", value
        return member


class Model(pydantic.BaseModel):
    item: Any = None

    @functools.cached_property
    def derived(self):
        return "derived"


class Open(pydantic.BaseModel, extra="allow"):
    _tenant: Any = None


class Forgetful(Open):
    def __getstate__(self):
        return {**super().__getstate__(), "__pydantic_private__": {"_tenant": None}}


class Root(pydantic.RootModel[Any]):
    _tenant: Any = None


class Page(pydantic.BaseModel, Generic[T]):
    item: Any = None


class North:
    class Item(pydantic.BaseModel): ...


class South:
    class Item(pydantic.BaseModel): ...


class Form(sqlmodel.SQLModel):
    item: Any = None


class Account(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    item: str


def committed(item):
    """A row whose `__dict__` is empty until a field is read."""
    session().add(row := Account(item=item))
    session().commit()
    return row


@functools.cache
def session():
    engine = sqlmodel.create_engine("sqlite://")
    Account.__table__.create(engine)
    return sqlmodel.Session(engine)


@functools.cache
def generated(tenant):
    """Classes whose names do not depend on the tenant."""
    kinds = (
        dataclasses.make_dataclass("Box", ["item"]),
        collections.namedtuple("Point", "item"),
        pydantic.create_model("Model", item=(int, 0)),
    )
    for kind in kinds:
        kind.__module__, kind.owner = __name__, tenant
    return kinds


def having(value, tenant, name="_tenant"):
    setattr(value, name, tenant)
    return value


def rows(item):
    made = Rows()
    made.append(item)
    return made


def parsed(kind, text):
    return pydantic.TypeAdapter(kind).validate_python(text)


def moment(*clock, **options):
    return datetime.datetime(2024, 3, 1, *clock, **options)


# Always cached, and under the keys of cb93b509.
PLAIN_FAMILIES = [
    [1, 1.0, True, "1", b"1", Decimal(1), Decimal("1.0"), Fraction(1), 1 + 0j, Level.LOW],
    [None, 0.0, -0.0, float("nan"), 2**70, "", "x" * 300, "ü\n"],
    [(), [], {}, set(), range(0), {1, "a", "b"}, {1: 2}, {"1": 2}, collections.Counter({1: 2})],
    [moment(), moment(fold=1), moment(tzinfo=datetime.UTC), moment(tzinfo=ZoneInfo("UTC"))],
    [moment().date(), moment().time(), datetime.time(tzinfo=datetime.UTC), datetime.timedelta(1)],
    [UUID, str(UUID), pathlib.Path("a"), pathlib.PurePath("a"), ipaddress.ip_network("10.0.0.0/8")],
    [Access(0), Access.READ, Access.READ | Access.WRITE, Status.OK, Model(), Model(item=None)],
    [parsed(datetime.datetime, "2024-03-01T00:00Z"), parsed(pydantic.HttpUrl, "http://a.test")],
]
PLAIN_WRAPPERS = [
    lambda item: [item],
    lambda item: (item,),
    lambda item: {"item": item},
    lambda item: collections.OrderedDict(item=item),
    lambda item: collections.defaultdict(list, item=item),
    lambda item: collections.deque([item]),
    lambda item: types.SimpleNamespace(item=item),
    lambda item: Point(item, 0),
    Box,
    Frozen,
    Root,
    lambda item: having(Box(0), item),
    lambda item: having(Open(), item),
    lambda item: having(Root(0), item),
    lambda item: Model(item=item),
    lambda item: Open(item=item),
    lambda item: Form(item=item),
]

# May be refused, but never mixed up.
ODD_FAMILIES = [
    lambda: [{1}, frozenset([1]), b"1", bytearray(b"1")],
    lambda: [collections.deque([1], limit) for limit in (None, 1, 2)],
    lambda: [Masked(2024, 3, 1, hour) for hour in (1, 2)],
    lambda: [moment(tzinfo=having(Zone(), tenant)) for tenant in "ab"],
    lambda: [datetime.time(tzinfo=having(Zone(), tenant)) for tenant in "ab"],
    lambda: [Status(1), Status(2)],
    lambda: [kind(item=1) for tenant in "ab" for kind in generated(tenant)],
    lambda: [Page[North.Item](), Page[South.Item](), Page[int]()],
    lambda: [committed("alice"), committed("bob"), Account(item="carol")],
    lambda: [pydantic.SecretStr("a"), pydantic.SecretStr("b")],
]
ODD_WRAPPERS = [
    rows,
    lambda item: having(Slotted(0), item),
    lambda item: having(Text("a"), item),
    lambda item: having(Pair(0, 0), item),
    lambda item: having(collections.OrderedDict(), item),
    lambda item: having(collections.Counter(), item),
    lambda item: having(Model(), item),
    lambda item: having(Forgetful(), item),
    lambda item: having(Form(), item),
]


def values(seed, odd):
    """Yield families, each wrapped alike. Every family and every wrapper occurs."""
    rng = random.Random(seed)
    plain = [family.copy for family in PLAIN_FAMILIES]
    families, wrappers = (ODD_FAMILIES, ODD_WRAPPERS) if odd else (plain, PLAIN_WRAPPERS)
    recipes = [(family, []) for family in families]
    recipes += [
        (functools.partial(rng.sample, rng.choice(PLAIN_FAMILIES), 2), [w]) for w in wrappers
    ]
    for family, inner in recipes:
        layers = inner + rng.choices(PLAIN_WRAPPERS + wrappers, k=rng.randrange(3))
        yield [functools.reduce(lambda item, wrap: wrap(item), layers, one) for one in family()]


OBSERVED = (
    "item", "_tenant", "owner", "root", "derived", "maxlen", "default_factory", "hour", "tzinfo",
    "_value_", "_secret_value",
)  # fmt: skip


def describe(value):
    """What a program can see of a value, by ordinary attribute access."""
    kind = type(value)
    seen = [f"{name}={describe(getattr(value, name))}" for name in OBSERVED if _has(value, name)]
    if isinstance(value, dict):
        seen += map(describe, value.items())
    elif isinstance(value, set | frozenset):
        seen += sorted(map(describe, value))
    elif isinstance(value, list | tuple | collections.deque):
        seen += map(describe, value)
    elif isinstance(value, pydantic.BaseModel):
        seen += [*sorted(value.model_fields_set), str(kind.__pydantic_generic_metadata__["args"])]
    elif not hasattr(value, "item"):
        seen.append(repr(value))
    return f"{kind.__qualname__}({', '.join(seen)})"


def _has(value, name):
    return name in getattr(value, "__dict__", ()) if name == "derived" else hasattr(value, name)


computed = []


async def of_argument(value):
    computed.append(value)
    return describe(value)


def result_at(position, value):
    computed.append(value)
    return value


def _in_the_codecs_form(value, codec):
    """The codec that a program chose decides what becomes of a result that nothing preserves."""
    with contextlib.suppress(Exception):
        results.ResultFormat(encoder_of(None)).encode(value)
        return None
    with contextlib.suppress(Exception):
        encoder = encoder_of(codec)
        return describe(encoder.loads(encoder.dumps(value)))


async def _check_family(report, members, by_argument, by_position, codec):
    for position, value in members * 2:
        result, answers = await asyncio.to_thread(by_position, position, value), []
        try:
            if describe(result) != _in_the_codecs_form(value, codec):
                answers.append(describe(result))
        except DetachedInstanceError:
            assert codec is pickle, "only pickle stores an expired row, which then cannot load"
        session().expire_all()
        try:
            answers.append(await by_argument(value))
        except TypeError as error:
            assert "key=" in str(error), error
            report["refused"] += 1
        right = describe(value)
        report["wrong"] += [[right, got] for got in answers if got != right]


async def _check(threads, tasks, name, families, order):
    report = {"wrong": [], "refused": 0}
    computed.clear()
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(families)))
    by_argument = tasks.cache(name).memoize()(of_argument)
    async with tasks, asyncio.TaskGroup() as group:
        for number, (family, codec) in enumerate(families):
            cache = threads.cache(f"{name}/{number}", codec=codec)
            by_position = cache.memoize(key=lambda position, _: position)(result_at)
            members = list(enumerate(family))[::order]
            group.create_task(_check_family(report, members, by_argument, by_position, codec))
    return report | {"computed": len(computed)}


def main(endpoints, name, seed, order):
    """Print reports on the plain and the odd values. With `order` -1, each family is reversed."""
    warnings.filterwarnings("ignore", ".*returned but not cached")
    codecs = itertools.islice(itertools.cycle([None, "json", "msgpack", pickle]), seed, None)
    with coterie.Client(endpoints) as threads:
        for odd in (False, True):
            tasks = coterie.AsyncClient(endpoints)
            families = list(zip(values(seed, odd), codecs, strict=False))
            print(json.dumps(asyncio.run(_check(threads, tasks, f"{name}/{odd}", families, order))))


def print_keys(seeds):
    """Print the keys of the values that every release since cb93b509 must agree on."""

    arguments_only = [
        Text("a"), having(Pair(0, 0), 1), bytearray(b"1"), re.compile("a"), Box, int, type(None),
        types.MappingProxyType({1: 2}), Page[int](), Page[Model](), Page[list[Model]](),
        pydantic.RootModel[list[int]]([1]), moment(tzinfo=tz.tzutc()), datetime.UTC,
        having(Model(), "derived", "derived"),
    ]  # fmt: skip
    drawn = [value for seed in seeds for family in values(seed, False) for value in family]
    for model in gc.get_objects():  # A key shows a model as if all its fields had been passed.
        if issubclass(type(model), pydantic.BaseModel):
            model.model_fields_set.update(type(model).model_fields)
    for value in arguments_only + drawn:
        print(describe(value), CallKeys(of_argument, None).of((value,), {}))
    for constant in (1, Frozen(Level.LOW), Box, moment()):
        print(CallKeys(functools.partial(result_at, constant), None).of((), {"value": 1}))
