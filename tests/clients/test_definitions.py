"""Classes and functions that have one name, and what a key may read of a value."""

import collections
import dataclasses
import datetime
import enum
import functools
import gc
import json
import pickle
import sys
import types
import typing
import weakref

import pydantic
import pytest
from django.utils import functional, safestring

import coterie
from coterie.clients.cache import names, results
from coterie.clients.cache.call_keys import CallKeys
from coterie.clients.cache.records import RECORD, cache_encoder
from coterie.clients.cache.results import ResultCodec, ResultFormat
from coterie.clients.codecs import encoder_of


@pytest.fixture
def new_process(monkeypatch):
    def forget():
        monkeypatch.setattr(names, "_known", {})
        monkeypatch.setattr(names, "_suffixes", weakref.WeakKeyDictionary())
        monkeypatch.setattr(results, "_classes", weakref.WeakValueDictionary())

    forget()
    return forget


def with_constant(tenant):
    class Search(pydantic.BaseModel, frozen=True):
        owner: typing.ClassVar = tenant
        columns: typing.ClassVar = ["id"]
        tags: list[str] | None = pydantic.Field(default_factory=lambda: ["new"])
        _page: int = 1

    return Search()


def with_capture(tenant):
    @dataclasses.dataclass(frozen=True, slots=True)
    class Search:
        tags: list[str] = dataclasses.field(default_factory=list)

        @property
        def owner(self):
            return tenant, Search

    return Search()


class Admin: ...


class Guest: ...


FACTORIES = [
    lambda field: collections.namedtuple("Row", [field])(1),
    lambda field: typing.NamedTuple("Row", [(field, int)])(1),
    lambda field: type("Row", (collections.namedtuple("Row", [field]),), {})(1),
    lambda field: dataclasses.make_dataclass("Row", [field])(1),
    lambda field: pydantic.create_model("Row", **{field: (int, 1)})(),
    lambda value: enum.Enum("Tenant", {"CURRENT": value}).CURRENT,
    lambda value: enum.Enum("Tenant", {"CURRENT": {"roles": [value]}}).CURRENT,
    lambda base: dataclasses.make_dataclass("Row", [], bases=({"a": Admin, "b": Guest}[base],))(),
    lambda role: with_constant({"roles": [{role, "all"}]}),
    lambda shape: with_capture({"a": ((1,), ()), "b": ((), (1,))}[shape]),
    with_constant,
    with_capture,
]


@pytest.mark.parametrize("make", FACTORIES)
def test_a_factorys_classes_have_their_keys_in_any_order(make, new_process):
    keys = [coterie.key(make(variant)) for variant in "aba"]
    assert keys[0] == keys[2] != keys[1]
    new_process()
    assert [coterie.key(make(variant)) for variant in "ba"] == keys[1:]


@pytest.mark.parametrize("make", FACTORIES)
def test_another_process_decodes_a_result_once_it_has_returned_that_class(make, new_process):
    data, _ = ResultCodec().dumps(make("a"))
    new_process()
    codec = ResultCodec()
    codec.dumps(make("b"))
    with pytest.raises(TypeError, match="not a loaded class"):
        codec.loads(data, True)
    codec.dumps(make("a"))
    gc.collect()
    assert coterie.key(codec.loads(data, True)) == coterie.key(make("a"))


@pytest.mark.parametrize("make", FACTORIES)
def test_equal_definitions_keep_their_classes_in_a_result(make):
    result = [make("a"), make("a")]
    copy = ResultFormat(encoder_of(None)).encode(result)[2]
    assert list(map(type, copy)) == list(map(type, result))


def test_classes_that_capture_different_objects_stay_apart(new_process, caplog):
    databases = [{} for _ in range(2 * names.DEFINITIONS_MAX)]
    keys = [coterie.key(with_capture(database)) for database in databases]
    assert len(set(keys)) == len(keys) and coterie.key(with_capture(databases[1])) == keys[1]
    assert caplog.text.count("Search has several definitions") == 1
    assert max(map(len, names._known.values())) == names.DEFINITIONS_MAX


def test_definitions_stay_apart_beyond_the_limit_of_names(new_process, monkeypatch):
    monkeypatch.setattr(names, "NAMES_MAX", 1)
    keys = {coterie.key(with_capture((number, {}))) for number in (1, 2, 1, 2)}
    assert len(keys) == 4 and len(names._known) == 1


def test_a_definition_does_not_keep_what_it_captures_alive(new_process):
    coterie.key(with_capture(request := Guest()))
    request = weakref.ref(request)
    gc.collect()
    assert request() is None


def test_a_class_that_captures_an_object_does_not_stand_in_for_another(new_process):
    data, _ = ResultCodec().dumps(with_capture({"tax": 19}))
    new_process()
    codec = ResultCodec()
    codec.dumps(with_capture({"tax": 8}))
    with pytest.raises(TypeError, match="not a loaded class"):
        codec.loads(data, True)


@pytest.mark.parametrize("custom", [None, str])
def test_functions_that_capture_generated_classes_are_refused(custom):
    form = pydantic.create_model("Form", n=(int, pydantic.Field(le=10)))
    with pytest.raises(TypeError, match="cannot identify"):
        CallKeys(form.model_validate, custom).of((1,), {})


def test_functions_of_one_name_keep_it_in_different_caches(new_process):
    for cache, function in enumerate((with_constant, with_capture)):
        read = types.FunctionType(function.__code__, {"__name__": "routes"})
        read.__qualname__ = "read"
        assert CallKeys(read, None, str(cache)).of((1,), {}) == "routes.read(1)"


def test_naming_a_class_runs_none_of_its_code():
    class Kind(enum.Enum):
        A = 1
        type = property(lambda _: pytest.fail("ran"))

    @dataclasses.dataclass
    class Site: ...

    Site.current = functional.SimpleLazyObject(lambda: pytest.fail("ran"))
    Site.task = type("Proxy", (), {"__module__": property(lambda _: pytest.fail("ran"))})()
    assert coterie.key(Kind.A) != coterie.key(Site())


def decorated(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


@pytest.mark.parametrize(
    "source",
    [
        "def read(n): return n {} 1\nkey = CallKeys(read, None).of((1,), {{}})",
        "@decorated\ndef read(n): return n {} 1\nkey = CallKeys(read, str).of((1,), {{}})",
        "@functools.cache\ndef read(n): return n {} 1\nkey = CallKeys(read, None).of((1,), {{}})",
        "@dataclasses.dataclass\nclass A:\n def f(s, n): return n {} 1\nkey = coterie.key(A())",
    ],
)
def test_a_redefinition_gets_its_own_key(source, new_process, monkeypatch):
    def key_after(operator):
        exec(source.format(operator), vars(module))  # noqa: S102
        return module.key

    module = types.ModuleType("routes")
    vars(module).update(globals(), __name__="routes")
    monkeypatch.setitem(sys.modules, "routes", module)
    keys = list(map(key_after, "+-*+-*"))
    assert len(set(keys)) == 3 and keys[:3] == keys[3:] and "#" not in keys[0]
    new_process()
    assert list(map(key_after, "+-*")) == keys[:3]


def with_lookup(kind):
    def get(number):
        return kind(number)

    kind.lookup_keys = CallKeys(get, str)
    return kind


def test_a_class_decorator_captures_its_class_by_name():
    def key(kind):
        return kind.lookup_keys.of((1,), {})

    assert key(Record) == key(with_lookup(Record)) and "Record" in key(Record)
    with pytest.raises(TypeError, match="cannot identify"):
        key(with_lookup(dataclasses.make_dataclass("User", ["id"])))


@with_lookup
@dataclasses.dataclass
class Record:
    id: int


class Lazy(functools.cached_property): ...


class Model(pydantic.BaseModel, ignored_types=(functional.cached_property, Lazy)):
    id: int


@pytest.mark.parametrize("cached", [functools.cached_property, functional.cached_property, Lazy])
@pytest.mark.parametrize("base", [Record, Model, collections.namedtuple("Row", "id")])
def test_a_key_neither_runs_nor_counts_a_cached_property(base, cached):
    class User(base):
        @cached
        def roles(self):
            queries.append(self.id)
            return object()

    queries, user = [], User(id=1)
    key_of = CallKeys(repr, None).of
    assert user.roles and key_of((user,), {}) == key_of((User(id=1),), {})
    assert queries == [1] and coterie.key(user) != coterie.key(User(id=2))


@dataclasses.dataclass
class Offset(datetime.tzinfo):
    hours: int = dataclasses.field(repr=False)


def test_a_programs_own_time_zone_counts_by_its_state():
    keys = [coterie.key(datetime.datetime(2024, 3, 1, tzinfo=Offset(hours))) for hours in (1, 2, 1)]
    assert keys[0] == keys[2] != keys[1]


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_the_codec_decides_only_where_nothing_preserves_a_result(codec):
    def stored(result):
        return ResultFormat(encoder_of(codec)).encode(result)[2]

    assert stored(("<p>",)) == ("<p>",)
    safe = safestring.mark_safe("<p>")
    assert type(stored((safe,))[0]) is type(safe)
    opaque = type("Html", (str,), {})("<p>")
    opaque.origin = object()
    assert stored((opaque,)) == ["<p>"]


def test_its_size_does_not_change_the_form_of_a_result():
    with pytest.raises(coterie.TooLarge):
        ResultFormat(encoder_of("json")).encode({1: "x" * 900_000})


def test_a_codec_may_consume_a_result():
    codec = types.SimpleNamespace(dumps=bytes, loads=list)
    assert ResultFormat(encoder_of(codec)).encode(iter([1]))[2] == [1]


def test_a_result_that_the_codec_refuses_is_not_stored():
    with pytest.raises(TypeError, match="this module"):
        ResultFormat(encoder_of(pickle)).encode(sys)


def test_what_0_9_passed_through_a_programs_codec_is_read_for_its_own_variant():
    """0.9 gave every codec the text that "json" still gets."""
    calls = [CallKeys(sorted, None).of((one,), {}) for one in ({"a": 1, "b": 2}, {"b": 2, "a": 1})]
    stored, mark, _ = ResultFormat(encoder_of("json")).encode("ba", calls[1])
    encoder = cache_encoder(json)
    assert mark == "+" and mark in ResultFormat(encoder).marks
    assert ResultFormat(encoder).decode(encoder.loads(stored), mark, calls[1]) == "ba"
    with pytest.raises(LookupError):
        ResultFormat(encoder).decode(encoder.loads(stored), mark, calls[0])


def test_a_record_is_no_result_by_itself():
    with pytest.raises(ValueError, match="no record"):
        ResultFormat(cache_encoder(json)).decode(RECORD + b"\x07", "=")
