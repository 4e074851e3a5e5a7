"""Finishes a release that Ctrl-C has interrupted, even before its first statement.

CPython runs a pending signal's handler when a Python function starts, where no `try` block covers
it. Ctrl-C during the last statement of a `with` block is therefore raised at the start of
`__exit__`, which would release nothing.

So a guarded method is called through three objects, each of which creates the next without running
Python code. The last one lives only for that call. Its finalizer finishes the release, unless the
method has started and taken over.

    lock.release      _Method
    lock.release()    _Method -> _Call -> _Sentinel -> _Call.run -> the method
"""

from __future__ import annotations

import contextlib
import functools
import gc
from collections.abc import Callable
from operator import attrgetter
from types import FrameType, FunctionType, NoneType
from typing import Any, TypeVar, cast

from msgspec import Struct
from msgspec.structs import astuple

from . import forks
from .loop_thread import is_interrupt
from .threads import current_caller

F = TypeVar("F", bound=Callable[..., Any])


def guarded(recover: Callable[[Any], object] | None = None) -> Callable[[F], F]:
    """If the method is interrupted before its `Channel.commit`, run it again up to that commit.

    The release then completes in the background. `recover(instance)`, if given, runs in the
    method's place.
    """

    def decorate(method: F) -> F:
        return cast(F, Guard(method, recover))

    return decorate


def interrupt_details() -> tuple[type[KeyboardInterrupt], KeyboardInterrupt, None]:
    """The arguments of `__exit__` after Ctrl-C."""
    return KeyboardInterrupt, KeyboardInterrupt(), None


class _Sentinel(Struct):
    """Only the interpreter refers to it. The call's frame does not, as a traceback keeps that."""

    call: _Call

    __call__ = property(attrgetter("call.run"))
    __del__ = property(attrgetter("call.on_end"))


class _Call(Struct, dict=True):
    """One call of a guarded method."""

    method: _Method

    __call__ = property(_Sentinel)

    def run(self, /, *args: Any, **kwargs: Any) -> Any:
        commits = None
        try:
            # No Python function, because a finalizer would swallow a signal handler's exception.
            self.on_end = NoneType  # type: ignore[method-assign]
            guard, instance, _ = astuple(self.method)
            if not forks.checked[0]:
                forks.check()
            commits = current_caller().commits
            if instance is None:
                return guard.method(*args, **kwargs)
            return guard.method(instance, *args, **kwargs)
        except BaseException as error:
            if is_interrupt(error) and commits in (None, current_caller().commits):
                self._finish(args, kwargs)
            raise

    def on_end(self) -> None:
        """Called only if `run` was interrupted at its start."""
        self.on_end = NoneType  # type: ignore[method-assign]
        # Only the interrupted frame has the arguments, and the traceback keeps that frame alive.
        for frame in gc.get_referrers(self):
            if type(frame) is FrameType and frame.f_code is _Call.run.__code__:
                self._finish(frame.f_locals["args"], frame.f_locals["kwargs"])

    def _finish(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        guard, instance, _ = astuple(self.method)
        if instance is None:  # called through the class
            instance, args = args[0], args[1:]
        forks.check()
        caller = current_caller()
        try:
            caller.stop_at_commit = True
            with contextlib.suppress(GeneratorExit, Exception):  # the caller gets the interrupt
                if guard.recover is None:
                    guard.method(instance, *args, **kwargs)
                else:
                    guard.recover(instance)
        finally:
            caller.stop_at_commit = False


class _Method(Struct, frozen=True):
    """A guarded method of an instance, or of its class. Its attributes are the plain method's."""

    guard: Guard
    instance: object
    owner: type | None = None

    __call__ = property(_Call)

    def __getattribute__(self, name: str) -> Any:
        # That includes `__call__`: a sentinel that was only inspected would release the lock.
        guard, instance, owner = astuple(self)
        if name == "__func__" and instance is not None:
            return guard  # `weakref.WeakMethod` rebuilds this object from it
        return getattr(guard.method.__get__(instance, owner), name)

    def __get__(self, other: object, owner: type | None = None) -> _Method:
        guard, instance, _ = astuple(self)
        return _Method(guard, other, owner) if instance is None else self

    def __repr__(self) -> str:
        return str(self.__repr__())


class Guard:
    """The descriptor of a guarded method. It passes for a function, which `mock` tests for."""

    __get__ = _Method
    __class__ = property(lambda self: FunctionType)

    def __init__(self, method: Callable[..., Any], recover: Callable[..., object] | None) -> None:
        functools.update_wrapper(cast(Any, self), method)
        self.method = method
        self.recover = recover

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "method"), name)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.method(*args, **kwargs)

    def around(self, method: Callable[..., Any]) -> Guard:
        """Return this guard for a wrapper of its method."""
        return Guard(method, self.recover)
