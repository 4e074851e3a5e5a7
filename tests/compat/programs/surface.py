"""Prints the public surface of whichever coterie is on the path, one fact per line."""

import importlib
import inspect
import json
import re
import sys
import urllib.request

import click

import coterie
from coterie.__main__ import cli


def parameters(name, function):
    try:
        signature = inspect.signature(function)
    except ValueError:  # implemented in C
        return
    if inspect.iscoroutinefunction(function):
        yield f"api {name} is async"
    required = []
    for position, p in enumerate(signature.parameters.values()):
        if p.kind in (p.VAR_KEYWORD, p.VAR_POSITIONAL):
            continue
        if p.kind is not p.KEYWORD_ONLY:
            yield f"api {name}({p.name}) at {position}"
        if p.default is p.empty:
            required.append(p.name)
        else:
            plain = isinstance(p.default, int | float | str | bytes | tuple | None)
            yield f"api {name}({p.name}={repr(p.default) if plain else '...'})"
    yield f"api {name} requires {required}"


def api(module, names):
    constructed = {"Client", "AsyncClient", "LocalCluster", "Fence"}
    protocol = r"__(a?(enter|exit|iter)|[gs]etitem|delitem|len|contains)__"
    for short in names:
        value, name = getattr(module, short), f"{module.__name__}.{short}"
        yield f"api {name}"
        if inspect.isfunction(value) or short in constructed or hasattr(value, "__struct_fields__"):
            yield from parameters(name, value)
        if not inspect.isclass(value) or not value.__module__.startswith("coterie"):
            continue
        if issubclass(value, Exception):
            yield from (f"api {name} is a {base.__name__}" for base in value.__mro__[1:-3])
            continue
        for attribute, member in inspect.getmembers(value):
            if not attribute.startswith("_") or re.fullmatch(protocol, attribute):
                yield f"api {name}.{attribute}"
            if not attribute.startswith("_") and inspect.isfunction(member):
                yield from parameters(f"{name}.{attribute}", member)


def commands(name, command):
    yield f"cli {name}"
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            for flag in parameter.opts + parameter.secondary_opts:
                yield f"cli {name} {flag}{'' if parameter.is_flag else ' VALUE'}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from commands(f"{name} {child}", command.get_command(context, child))


def http(base):
    def get(path):
        with urllib.request.urlopen(base + path, timeout=30) as response:
            return response.read().decode()

    document = json.loads(get("/openapi.json"))
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            yield f"http {method} {path}"
            yield from (
                f"http {method} {path} {p['name']}" for p in operation.get("parameters", ())
            )
    for name, schema in document["components"]["schemas"].items():
        yield from (f"schema {name}.{key}" for key in schema.get("properties", ()))
    for metric in re.findall(r"^# TYPE (.*)", get("/metrics?format=prometheus"), re.M):
        yield f"metric {metric}"


def surface(base):
    plugin = importlib.import_module("coterie.protocols.plugin")
    errors = importlib.import_module("coterie.protocols.errors")
    yield from api(coterie, coterie.__all__)
    yield from api(plugin, plugin.__all__)
    yield from (f"code {code.name} {code.value} {errors.KINDS[code]}" for code in errors.Code)
    yield from commands("coterie", cli)
    yield from http(base)


if __name__ == "__main__":
    print("\n".join(sorted(set(surface(sys.argv[1])))))
