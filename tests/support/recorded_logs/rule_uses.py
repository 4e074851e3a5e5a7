"""Finds each place that tests a rule of `protocols/migration/rules.py`, and can falsify one."""

import ast
import contextlib
import functools
import importlib
import sys
from typing import NamedTuple
from unittest import mock

from coterie.protocols.migration import rules
from coterie.protocols.registry import builtin
from coterie.protocols.versions import OLDEST

from support.releases import ROOT

PACKAGES = ("bus", "clients", "nodes", "protocols")
RULES = {name: version for name, version in vars(rules).items() if name.isupper()}


class Use(NamedTuple):
    file: str
    line: int
    rule: str

    def __str__(self):
        return f"{self.file}:{self.line}:{self.rule}"


@functools.cache
def uses():
    found = []
    for path in sorted(path for name in PACKAGES for path in (ROOT / name).rglob("*.py")):
        source = path.read_text()
        if "rules." in source:
            found += [
                Use(path.relative_to(ROOT).as_posix(), node.lineno, node.attr)
                for node in ast.walk(ast.parse(source))
                if isinstance(node, ast.Attribute) and node.attr in RULES
            ]
    return sorted(found)


def old_fields():
    """The message types and fields of `@since(n, "field")`, up to the oldest live version."""
    return [
        (kind, field)
        for plugin in builtin()
        for kind in plugin.messages
        for field, _, version, _ in getattr(kind, "__since__", ())
        if field and version <= OLDEST
    ]


class _Rules:
    def __init__(self, file, version_at):
        self._file = file
        self._version_at = version_at

    def __getattr__(self, rule):
        return self._version_at(Use(self._file, sys._getframe(1).f_lineno, rule))


@contextlib.contextmanager
def rule_versions(version_at):
    """Let each place take its rule's version from `version_at(use)`."""
    with contextlib.ExitStack() as stack:
        for file in {use.file for use in uses()}:
            module = importlib.import_module("coterie." + file[:-3].replace("/", "."))
            stack.enter_context(mock.patch.object(module, "rules", _Rules(file, version_at)))
        yield


def moved(place, version):
    """Let one place behave as if its rule had come with another cluster version."""
    return rule_versions(lambda use: version if use == place else RULES[use.rule])
