"""The pages that come from docstrings: the API, its errors and the plugin interface.

They leave out the docstrings' examples, because the guides have their own.
"""

import inspect
import re
from collections.abc import Iterable, Iterator
from itertools import chain, takewhile
from typing import Any

import coterie
from coterie.clients import errors
from coterie.clients.core import plugin as client_plugin
from coterie.clients.plugin import blocking
from coterie.protocols import checking, hooks, plugin, traits, waiting

from .tables import table

SECTIONS = {
    "Connecting": ("coterie.clients.sync", "coterie.clients.arguments"),
    "Locks": ("coterie.clients.locks",),
    "Queues": ("coterie.clients.queues",),
    "Caches": ("coterie.clients.cache",),
    "Topics": ("coterie.clients.topics",),
    "Testing": ("coterie.nodes", "coterie.bench"),
}
"""The modules whose exported names each section has."""
FIRST = ("Lock", "Grant", "RLock", "Transaction", "Queue", "Message", "Consumer", "Topic")
"""These lead their sections. The other names follow in alphabetical order."""
CREATED_BY_USERS = (coterie.Client, coterie.Fence, coterie.LocalCluster)

PLUGIN_SECTIONS = {
    "State machines": (plugin.StateMachine, hooks.MachineHooks, plugin.Moment, plugin.Migration),
    "Messages": (traits.declare, traits.reads, traits.writes, plugin.Failure),
    "On the node": (
        plugin.Replicated,
        hooks.PluginHooks,
        checking.ValidatingPlugin,
        waiting.WaitingPlugin,
        plugin.Port,
    ),
    "In the client": (client_plugin.ClientPlugin, client_plugin.ClientPort, blocking),
}
NOT_FOR_USERS = "For built-in"
"""The start of a hook's docstring, if a third party cannot use that hook."""

LISTS = {"Args:": "", "Attributes:": "", "Raises:": "Raises "}
"""The lists in a docstring, and the start of each item on the page."""


def paragraphs(documented: object) -> list[str]:
    """A docstring as Markdown, with one line for each paragraph or item."""
    text = re.sub(r"```.*?```", "", inspect.cleandoc(documented.__doc__ or ""), flags=re.DOTALL)
    found = []
    for paragraph in filter(None, map(str.strip, text.split("\n\n"))):
        title, _, items = paragraph.partition("\n")
        if title in LISTS:
            item = rf"- {LISTS[title]}`\1`:"
            paragraph = re.sub(r"^    (\w+)(?: \(\w+\))?:", item, items, flags=re.MULTILINE)
        found.append(re.sub(r"\n(?!- ) *", " ", paragraph))
    return found


def signature(name: str, function: Any) -> str:
    """The call with its defaults and its result. `help()` has the parameters' types."""

    def plain(parameter: inspect.Parameter) -> inspect.Parameter:
        default = ... if type(parameter.default) is object else parameter.default
        return parameter.replace(annotation=parameter.empty, default=default)

    declared = inspect.signature(function)
    parameters = [plain(one) for one in declared.parameters.values() if one.name != "self"]
    call = name + str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")
    result = declared.return_annotation
    return call if result in ("None", declared.empty) else f"{call} -> {result}"


def entry(title: str, documented: object) -> list[str]:
    first, *rest = paragraphs(documented)
    return [f"**`{title}`**: {first}", *rest]


def has_no_section(base: type) -> bool:
    listed = (*coterie.__all__, *(item.__name__ for item in chain(*PLUGIN_SECTIONS.values())))
    return base.__module__.startswith("coterie.") and base.__name__ not in listed


def members(kind: type) -> Iterator[tuple[str, Any]]:
    """The documented methods and properties, without those of a base that has its own section."""
    owners = [kind, *takewhile(has_no_section, kind.__mro__[1:])]
    for name in dict.fromkeys(name for owner in owners for name in vars(owner)):
        if not name.startswith("_") and name not in fields(kind):
            member = getattr(kind, name)
            is_code = callable(member) or hasattr(member, "__get__")
            if is_code and not (member.__doc__ or NOT_FOR_USERS).startswith(NOT_FOR_USERS):
                yield name, member


def fields(kind: type) -> list[str]:
    names = getattr(kind, "_fields", None) or getattr(kind, "__struct_fields__", ())
    return [name for name in names if not name.startswith("_")]


def code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def async_twin(kind: type) -> Iterator[str]:
    """Names the async class, and says which of its methods are awaited."""
    if twin := getattr(coterie, f"Async{kind.__name__}", None):
        methods = {n: f for n, f in inspect.getmembers(twin, callable) if not n.startswith("_")}
        awaited = [name for name in methods if inspect.iscoroutinefunction(methods[name])]
        others = [name for name in methods if name not in awaited]
        if len(awaited) < len(others):
            yield f"In `{twin.__name__}`, await {code(awaited)}."
        else:
            but = f" except {code(others)}" if others else ""
            yield f"In `{twin.__name__}`, await every method{but}."


def description(item: Any) -> Iterator[str]:
    name = item.__name__
    yield f"### {name}"
    if not inspect.isclass(item) or item in CREATED_BY_USERS:
        yield from entry(signature(name, item), item)
    else:
        yield from paragraphs(item)
    if inspect.isclass(item):
        if fields(item) and "Attributes:" not in item.__doc__:
            yield f"Fields: {code(fields(item))}."
        yield from async_twin(item)
        for title, member in members(item):
            yield from entry(signature(title, member) if callable(member) else title, member)


def page(sections: dict[str, Any]) -> str:
    parts = []
    for title, items in sections.items():
        parts += [f"## {title}", *(part for item in items for part in description(item))]
    return "\n\n".join(parts)


def api_reference() -> str:
    names = dict.fromkeys(name for name in (*FIRST, *coterie.__all__) if name[:5] != "Async")
    exported = [getattr(coterie, name) for name in names]
    return page(
        {
            title: [item for item in exported if item.__module__.startswith(modules)]
            for title, modules in SECTIONS.items()
        }
    )


def plugin_reference() -> str:
    return page(PLUGIN_SECTIONS)


def error_table() -> str:
    """An error's docstring says what it means, and then what to do."""
    rows = []
    for name in coterie.__all__:
        if error := getattr(errors, name, None):
            meaning, step, *attributes = paragraphs(error)
            meaning += "".join(attributes).replace("\n", "").replace("- `", " `.")
            standard = [base for base in error.__bases__ if base.__module__ != errors.__name__]
            also = code(standard_name(base) for base in standard if base is not Exception)
            rows.append((f"`{name}` (also {also})" if also else f"`{name}`", meaning, step))
    return table(("Error", "Meaning", "What to do"), rows)


def standard_name(kind: type) -> str:
    package = kind.__module__.split(".")[0].lstrip("_")
    return kind.__name__ if package == "builtins" else f"{package}.{kind.__name__}"
