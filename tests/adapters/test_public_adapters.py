"""The adapters for Dramatiq, taskiq and django.tasks need nothing that a user could not use."""

import ast
import importlib
import importlib.util

import pytest

import coterie
from coterie.clients.contrib._shared.urls import parse_worker_url

SHARED = ("_shared.workers", "_shared.site", "_shared.urls")
"""Parts of all three adapters, which the same rule holds for."""

RULES_OF_CONSUME = ("coterie.clients.queues.time_limit", "coterie.clients.queues.jitter")
"""They reach no cluster. The adapters share them with `consume`, so that each exists once."""


def private_uses(source, package, adapter="dramatiq"):
    """Imports of coterie's internals, and private attributes that the source does not define."""
    nodes = list(ast.walk(ast.parse(source)))
    own = {one.name for one in nodes if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}
    attributes = [node for node in nodes if isinstance(node, ast.Attribute)]
    own |= {node.attr for node in attributes if ast.unparse(node.value) == "self"} & {
        node.attr for node in attributes if isinstance(node.ctx, ast.Store)
    }
    found = [node.attr for node in attributes if is_private(node.attr) and node.attr not in own]
    for node in nodes:
        if isinstance(node, ast.Import):
            found += [one.name for one in node.names if one.name.startswith("coterie.")]
        elif isinstance(node, ast.ImportFrom):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            found += [one.name for one in node.names if not may_import(module, one.name, adapter)]
    return found


def is_private(name):
    return name.startswith("_") and not name.endswith("__")


def may_import(module, name, adapter):
    if module.startswith(tuple(f"coterie.clients.contrib.{one}" for one in (adapter, *SHARED))):
        return True
    if module in RULES_OF_CONSUME or not module.startswith("coterie"):
        return not is_private(name)
    imported = getattr(importlib.import_module(module), name)
    return name in coterie.__all__ and imported is getattr(coterie, name)


@pytest.mark.parametrize("name", ["dramatiq", "taskiq", "django_tasks", "_shared/workers"])
def test_an_adapter_uses_only_public_names(root, name):
    files = list((root / "clients/contrib" / name).rglob("*.py"))
    assert files
    for file in [
        *files,
        root / "clients/contrib/_shared/site.py",
        root / "clients/contrib/_shared/urls.py",
    ]:
        package = ".".join(("coterie", *file.parent.relative_to(root).parts))
        assert private_uses(file.read_text(), package, name) == [], file


@pytest.mark.parametrize(
    "source",
    [
        "from ...errors import TRANSIENT_ERRORS",
        "from ...core.queues.records import Subscription",
        "import coterie.clients.errors",
        "self.client._channel",
        "self._message",
    ],
)
def test_a_private_use_is_detected(source):
    assert len(private_uses(source, "coterie.clients.contrib.dramatiq")) == 1


def test_a_url_selects_the_client_and_the_queue_settings():
    assert parse_worker_url("coterie://a,b:1/shop?keys=k&lease=3&max_deliveries=4") == (
        "shop.",
        {"endpoints": ["tcp://a:7001", "tcp://b:1"], "keys": "k", "session_ttl": 3},
        {"visibility": 3, "max_deliveries": 4},
    )
    assert parse_worker_url("coterie://").queue == {}


@pytest.mark.parametrize("option", ["lease=0", "lease=1.5", "max_deliveries=", "leese=1"])
def test_a_bad_option_is_named(option):
    with pytest.raises(ValueError, match=option.partition("=")[0]):
        parse_worker_url(f"coterie://?{option}")


@pytest.mark.parametrize(
    ("url", "prefix"),
    [
        ("coterie://a/shop%26lease%3D30", "shop&lease=30."),
        ("coterie://a/shop%20", "shop ."),
        ("coterie://a/0", "0."),
        ("coterie://a/shop2?lease=3", "shop2."),
        ("coterie://a/shop?lease=3;coterie://b/shop?lease=3", "shop."),
    ],
)
def test_an_unusual_namespace_that_is_no_slip_is_kept(url, prefix):
    assert parse_worker_url(url).prefix == prefix


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        (None, "not NoneType"),
        ("coterie://a/shop&lease=30", r"put a \?"),
        ("coterie://a/shop ", "Remove the space"),
        ("coterie://a/shop\n", "line break"),
        ("coterie://a/shop,coterie://b/shop", "several nodes"),
        ("coterie://a/shop;coterie://b/blog", "different namespaces"),
        ("coterie://a/shop?lease=3&lease=30", "two values"),
        ("coterie://a/${SITE}", "placeholder"),
        ("coterie://a/shop-{stage}", "placeholder"),
        ("coterie://a/$SITE", "placeholder"),
        ("coterie://a, b/shop", "without spaces"),
        ("coterie://a,coterie://b", "several nodes"),
        (" coterie://a", "a space before"),
        ("a:7001, b:7001", "does not begin with coterie://"),
        ("redis://:secret@cache/0", "begins with redis://"),
        ("coterie://user:secret@a", "user or password"),
    ],
)
def test_an_error_in_a_url_names_its_cause_and_no_password(url, cause):
    with pytest.raises((ValueError, TypeError), match=cause) as raised:
        parse_worker_url(url)
    assert "secret" not in str(raised.value)
