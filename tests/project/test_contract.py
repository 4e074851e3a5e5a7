"""Every public name is in docs/api.md and has the signature written there, sync and async."""

from __future__ import annotations

import ast
import builtins
import inspect
import queue
import re
import threading
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.clients.locks import barrier, condition, election, event, rlock, semaphore

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "api.md").read_text()
PROSE = re.sub(r"```.*?```", "", PAGE, flags=re.DOTALL)
SIGNATURE = re.compile(r"(?:(c|coterie|t|q)\.)?\.?(\w+)\((.*)\)(?: -> .+)?")
LOCKS = "Locks"

Parameters = list[tuple[str, Any, Any]]


def parameters(text: str) -> Parameters:
    """(name, kind, default) of each parameter, as written on the page."""
    function = ast.parse(f"def f({text}): pass").body[0]
    code = compile(ast.Module([function], []), "docs/api.md", "exec")
    namespace: dict[str, Any] = {}
    exec(code, namespace)  # noqa: S102  (our own page)
    return listed(inspect.signature(namespace["f"]))


def listed(signature: inspect.Signature) -> Parameters:
    return [(p.name, p.kind, p.default) for p in signature.parameters.values() if p.name != "self"]


def page_signature(name: str, of: str = "", section: str = "") -> Parameters:
    """The longest signature of that name on the page: later mentions leave arguments out. `of`:
    the letter that stands before it, "t" for a transaction's. `section`: of that section only."""
    found = []
    prose = PROSE.split(f"## {section}\n")[1].split("\n## ")[0] if section else PROSE
    for span in re.findall(r"`([^`\n]+)`", prose):
        match = SIGNATURE.fullmatch(span)
        if match and match[2] == name and (match[1] == of if "t" in (of, match[1]) else True):
            found.append(match[3])
    assert found, f"docs/api.md says nothing of {name}()"
    return parameters(max(found, key=len))


def public_methods(kind: type) -> dict[str, Any]:
    return {
        name: value
        for name, value in inspect.getmembers(kind)
        if not name.startswith("_") and callable(value)
    }


PAIRS = [
    (coterie.Client, coterie.AsyncClient),
    (coterie.Lock, coterie.AsyncLock),
    (coterie.Transaction, coterie.AsyncTransaction),
    (coterie.Queue, coterie.AsyncQueue),
    (coterie.Message, coterie.AsyncMessage),
    (coterie.Consumer, coterie.AsyncConsumer),
    (coterie.Topic, coterie.AsyncTopic),
    (coterie.Subscription, coterie.AsyncSubscription),
    (barrier.Barrier, barrier.AsyncBarrier),
    (condition.Condition, condition.AsyncCondition),
    (election.Election, election.AsyncElection),
    (event.Event, event.AsyncEvent),
    (coterie.ClusterFence, coterie.AsyncClusterFence),
    (rlock.RLock, rlock.AsyncRLock),
    (semaphore.Semaphore, semaphore.AsyncSemaphore),
]
# Classes that match one in `threading`. The C RLock has no signatures, so use the Python one.
NAMESAKES = [
    (barrier.Barrier, threading.Barrier),
    (condition.Condition, threading.Condition),
    (event.Event, threading.Event),
    (rlock.RLock, threading._RLock),  # type: ignore[attr-defined]
    (semaphore.Semaphore, threading.Semaphore),
    (semaphore.Semaphore, threading.BoundedSemaphore),
]
# Where the page writes arguments that stand for any value.
LOOSE = {"call", "on_lost", "client", "async_client", "close"}
# The explicit forms of `with`.
BESIDE = {("LocalCluster", "start"), ("LocalCluster", "close")}


@pytest.mark.parametrize("name", coterie.__all__)
def test_every_public_name_is_on_the_page(name: str) -> None:
    sync = name.removeprefix("Async") if name != "AsyncClient" else name
    assert re.search(rf"\b{sync}\b", PAGE)


@pytest.mark.parametrize("name", ["Client", "AsyncClient", "LocalCluster", "Fence"])
def test_a_class_is_made_as_the_page_says(name: str) -> None:
    page = page_signature("Client" if name == "AsyncClient" else name)
    assert listed(inspect.signature(getattr(coterie, name))) == page


@pytest.mark.parametrize(
    "name", ["Client", "AsyncClient", "Lock", "AsyncLock", "Grant", "Fence", "LocalCluster"]
)
def test_methods_are_as_the_page_says(name: str) -> None:
    differing = {}
    for method, function in public_methods(getattr(coterie, name)).items():
        if (name, method) in BESIDE:
            continue
        if method in LOOSE:
            assert re.search(rf"\b{method}\(", PAGE), method
            continue
        found = listed(inspect.signature(function))
        # A message has a `release` too.
        page = page_signature(method, section=LOCKS if method == "release" else "")
        if found != page:
            differing[method] = (found, page)
    assert differing == {}


@pytest.mark.parametrize("kind", [coterie.Transaction, election.Election, coterie.ClusterFence])
def test_methods_without_a_stdlib_counterpart_match_the_page(kind: type) -> None:
    letter = "t" if kind is coterie.Transaction else ""
    for method, function in public_methods(kind).items():
        if method == "leader":  # the page has another one, of LocalCluster
            assert "`leader() -> Leader(" in PAGE and not listed(inspect.signature(function))
        else:
            assert listed(inspect.signature(function)) == page_signature(method, letter), method


# What the page names without its arguments, and what it shows by an example.
QUEUE_EXAMPLES = {"put_nowait", "get_nowait", "worker"}


@pytest.mark.parametrize("kind", [coterie.Queue, coterie.Message, coterie.Consumer])
def test_queues_are_as_the_page_says(kind: type) -> None:
    section = PROSE[PROSE.index("## Queues") : PROSE.index("## Cache")]
    for method, function in public_methods(kind).items():
        assert re.search(rf"`[^`]*\b{method}\b[^`]*`", section), method
        if method not in QUEUE_EXAMPLES and method not in ("handler", "join", "stop"):
            found = listed(inspect.signature(function))
            assert found == page_signature(method, section="Queues"), method
    for name in ("body", "id", "headers", "deliveries", "enqueued_at", "token"):
        assert kind is not coterie.Message or hasattr(kind, name)


@pytest.mark.parametrize("kind", [coterie.Topic, coterie.Subscription])
def test_topics_are_as_the_page_says(kind: type) -> None:
    for method, function in public_methods(kind).items():
        assert listed(inspect.signature(function)) == page_signature(method, section="Topics")


def test_queue_methods_have_the_signatures_of_the_stdlib_queue() -> None:
    for method, function in public_methods(queue.Queue).items():
        if method == "shutdown":  # of Python 3.13
            continue
        ours = listed(inspect.signature(getattr(coterie.Queue, method)))
        theirs = listed(inspect.signature(function))
        assert [p[1:] for p in ours[: len(theirs)]] == [p[1:] for p in theirs], method
        added = ["timeout"] if method == "join" else []
        assert [p[0] for p in ours if p[0] in ("block", "timeout")] == [
            p[0] for p in theirs if p[0] in ("block", "timeout")
        ] + added


@pytest.mark.parametrize(("ours", "namesake"), NAMESAKES)
def test_a_namesake_is_honoured(ours: type, namesake: type) -> None:
    methods = public_methods(ours)
    for method, function in public_methods(namesake).items():
        if method in ("isSet", "notifyAll"):  # deprecated there
            continue
        assert listed(inspect.signature(methods[method])) == listed(inspect.signature(function))
    for name, value in inspect.getmembers(namesake):
        assert not isinstance(value, property) or name == "parties" or hasattr(ours, name)


def test_a_cache_is_as_the_page_says_and_a_mapping_for_threads() -> None:
    sync, asynchronous = public_methods(coterie.Cache), public_methods(coterie.AsyncCache)
    mapping = public_methods(MutableMapping)
    requested = {name for name in asynchronous if hasattr(coterie.Cache, name)}
    for name in requested:
        assert listed(inspect.signature(sync[name])) == listed(
            inspect.signature(asynchronous[name])
        )
        assert inspect.getdoc(sync[name]) and inspect.getdoc(asynchronous[name])
        if name == "memoize":
            assert "`@cache.memoize(ttl=None, *, key=None)`" in PAGE
        else:
            assert listed(inspect.signature(sync[name])) == page_signature(name, section="Cache")
    assert sorted(set(sync) - requested) == sorted(set(mapping) - {"get", "clear", "keys"})


@pytest.mark.parametrize(("sync", "asynchronous"), PAIRS)
def test_the_sync_and_async_apis_match(sync: type, asynchronous: type) -> None:
    left, right = public_methods(sync), public_methods(asynchronous)
    assert sorted(left) == sorted(right)
    for method in left:
        assert listed(inspect.signature(left[method])) == listed(inspect.signature(right[method]))
        assert inspect.getdoc(left[method]), f"{method} says nothing of itself"
        assert not inspect.iscoroutinefunction(left[method])


@pytest.mark.parametrize("name", [n for n in coterie.__all__ if n in coterie._ERRORS])
def test_an_error_has_the_bases_of_the_page(name: str) -> None:
    error = getattr(coterie, name)
    assert issubclass(error, coterie.CoterieError)
    section = PAGE[PAGE.index("## Errors") : PAGE.index("## Command line")]
    row = re.search(rf"^\|[^|]*`{name}`[^|]*\| *(\w*) \|", section, re.MULTILINE)
    assert row or error is coterie.CoterieError, f"{name} is not in the table of errors"
    if row and row[1]:
        assert issubclass(error, getattr(builtins, row[1]))


def test_the_page_is_read_rightly() -> None:
    assert [name for name, _, _ in page_signature("acquire")] == ["blocking", "timeout"]
    assert [name for name, _, _ in page_signature("release", section=LOCKS)] == []
    assert page_signature("acquire")[1][2] == -1
    with pytest.raises(AssertionError, match="says nothing of nonsense"):
        page_signature("nonsense")
