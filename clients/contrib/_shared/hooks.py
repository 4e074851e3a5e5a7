"""Checks the private hooks of a framework, so that a worker does not start without one.

A path is "module" or "module:Class.name". CONTRIBUTING.md lists the hooks.
"""

from __future__ import annotations

import dis
import functools
import inspect
import pkgutil
from collections.abc import Iterator
from types import CodeType
from typing import Any


class MissingHook(RuntimeError):
    """The installed version of a framework lacks something that its adapter relies on."""

    def __str__(self) -> str:
        path, problem = self.args
        package = path.replace(":", ".").partition(".")[0]
        return (
            f"coterie cannot run a worker with this version of {package}: {path} {problem}. "
            f"Upgrade both, or install the last version of {package} that worked"
        )


def require(path: str, *parameters: str) -> Any:
    """Return what `path` names. Raise `MissingHook` unless its parameters begin with these."""
    try:
        found = pkgutil.resolve_name(path)
    except (ImportError, AttributeError) as error:
        raise MissingHook(path, "is missing") from error
    if parameters:
        given = inspect.signature(found).parameters.values()
        # A tracing library's wrapper may hide them behind `*args`.
        for expected, actual in zip(parameters, [*given, None], strict=False):
            if actual and actual.kind is actual.VAR_POSITIONAL:
                break
            if not actual or actual.name != expected:
                raise MissingHook(path, f"no longer takes ({', '.join(parameters)})")
    return found


def require_use(path: str, *names: str) -> None:
    """Raise `MissingHook` unless the functions in `path` use these names or strings, in this order.

    An override or a patch has no effect once its caller is gone. This reads the module's file,
    because other libraries replace the functions themselves.
    """
    require(path)
    module, _, scope = path.partition(":")
    loader = require(module).__spec__.loader
    if not hasattr(loader, "get_code") or (code := loader.get_code(module)) is None:
        return  # It was compiled to machine code.
    used = (name for function in _functions(code, scope) for name in _used_by(function))
    if not all(name in used for name in names):  # Each search goes on where the last one ended.
        raise MissingHook(path, f"no longer uses {' and then '.join(names)}")


def _functions(code: CodeType, scope: str) -> Iterator[CodeType]:
    is_in_scope = not scope or f"{code.co_qualname}.".startswith(f"{scope}.")
    if is_in_scope and code.co_flags & inspect.CO_NEWLOCALS:  # A class's body only defines names.
        yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _functions(inner, scope)


@functools.lru_cache(1_000)
def _used_by(function: CodeType) -> list[object]:
    # By line, because the compiler moves exception handlers to the end.
    steps = [one for one in dis.get_instructions(function) if isinstance(one.argval, str)]
    steps.sort(key=lambda one: (one.positions and one.positions.lineno) or 0)
    return [one.argval for one in steps]
