"""Tells which code holds a lock, permit or leadership.

The thread alone does not tell. A pool runs many requests on one thread, and a framework may enter
a generator's `with` block on one thread and leave it on another. So a holder also records:

- Its context. Code that runs inside a block sees that block in a context variable. A later request
  on the same thread has another context. A child task inherits the variable, but is another task.
- Its generator, which stays the same when both thread and context change.

The main thread is in no pool. There, test runners and `asyncio.Runner` change the context within
one sequence of steps, so only tasks that run side by side are told apart.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from contextvars import ContextVar
from operator import attrgetter
from types import FrameType
from typing import TypeVar

from ..runtime.channel import Channel
from ..runtime.threads import Caller, current_caller, running_loop

T = TypeVar("T")

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_OUR_MODULES = __name__.removesuffix("locks.holder")
_WRAPPERS = ("contextlib", "threading")
"""Exit stacks and conditions take locks for their callers."""

_blocks: ContextVar[AbstractSet[Holder]] = ContextVar("enclosing blocks", default=frozenset())
_generator_blocks: dict[FrameType, set[Holder]] = {}
"""The open blocks of each generator."""

_is_open = attrgetter("depth")


class Holder:
    """The code that makes one acquisition. Create it in that code's thread or task, and `end` it.

    A *block* is a `with` statement, or the time between the first acquire and the last release of a
    re-entrant lock.
    """

    __slots__ = ("caller", "depth", "generator", "is_block", "is_waiting", "loop", "task")

    def __init__(self, channel: Channel, is_block: bool, frame: FrameType | None = None) -> None:
        """`frame` is that of the public method. It only shortens the search for a generator."""
        self.caller = caller_of(channel)
        self.generator = calling_generator(frame)
        self.loop = running_loop() if type(self.caller) is Caller else None
        """The event loop that this sync caller blocks."""
        self.task = asyncio.current_task(self.loop) if self.loop else None
        self.is_block = is_block
        self.is_waiting = False
        """A condition has released its lock, and will take it again."""
        self.depth = 1
        """Acquires that have not been released."""

    def begin(self) -> None:
        """Call it inside the `try` that ends this holder, or an interrupt leaves it registered."""
        if self.is_block:
            # Ended blocks are removed here, because a block may end in another context.
            _blocks.set({self, *filter(_is_open, _blocks.get())})
            if self.generator is not None:
                _generator_blocks.setdefault(self.generator, set()).add(self)

    def encloses(self, caller: object) -> bool:
        """Whether the calling code runs under this acquisition."""
        if self.caller is not caller:
            return False
        if not self.is_block or self in _blocks.get():
            return True
        task = self.task
        runs_beside = task is not None and not task.done() and self.loop is running_loop()
        is_other_task = runs_beside and task is not asyncio.current_task()
        return threading.get_ident() == threading.main_thread().ident and not is_other_task

    def waits_for(self, caller: object) -> bool:
        """Whether this holder cannot go on while the calling code waits."""
        return self.encloses(caller) or (self.loop is not None and self.loop is running_loop())

    def end(self) -> None:
        generator = self.generator
        if generator is not None and (blocks := _generator_blocks.get(generator)) is not None:
            blocks.discard(self)
            if not blocks:
                _generator_blocks.pop(generator, None)
        self.depth = 0
        self.caller = self.generator = self.loop = self.task = None


def caller_of(channel: Channel) -> object:
    """Return the calling task, thread or greenlet."""
    caller = channel.caller()
    return current_caller() if type(caller) is int else caller  # a later thread may get that id


def calling_generator(inner: FrameType | None = None) -> FrameType | None:
    """Return the frame of the program's code that called us, if that is a generator."""
    frame = inner.f_back if inner else inspect.currentframe()
    while frame is not None:
        if _is_program(frame.f_globals.get("__name__")):
            return frame if frame.f_code.co_flags & _GENERATOR else None
        frame = frame.f_back
    return None


@functools.lru_cache(maxsize=1_024)
def _is_program(module: object) -> bool:
    return not str(module).startswith(_OUR_MODULES) and module not in _WRAPPERS


def running_generator_blocks(caller: object) -> list[Holder]:
    """Return the open blocks of the generators on the call stack, wherever they were entered."""
    if not _generator_blocks:
        return []
    # An eager task begins on its creator's stack, but does not run inside that task's blocks.
    coroutine = caller.get_coro() if isinstance(caller, asyncio.Task) else None
    outermost = getattr(coroutine, "cr_frame", None)
    blocks: list[Holder] = []
    frame = inspect.currentframe()
    while frame is not None and frame is not outermost:
        blocks += _generator_blocks.get(frame, ())
        frame = frame.f_back
    return blocks


class Releaser:
    """The code that refers to an acquisition without naming it. Once created, any thread may use
    it."""

    __slots__ = ("_blocks", "caller", "generator")

    def __init__(self, channel: Channel) -> None:
        self.caller = caller_of(channel)
        self.generator = calling_generator()
        self._blocks = _blocks.get()

    def own(self, held: Sequence[T], holder_of: Callable[[T], Holder]) -> list[T]:
        """Return the acquisitions that this code has made, or else those that it runs under."""
        caller, generator, blocks = self.caller, self.generator, self._blocks
        ranked = [
            (self._rank(holder), one)
            for one, holder in zip(held, map(holder_of, held), strict=True)
            if holder in blocks
            or holder.generator is generator is not None
            or (holder.caller is caller and not holder.is_block)
        ]
        best = max([rank for rank, _ in ranked], default=None)
        return [one for rank, one in ranked if rank == best]

    def _rank(self, holder: Holder) -> tuple[bool, ...]:
        """The evidence for a holder, strongest first."""
        return (
            holder.generator is self.generator is not None,
            holder.caller is self.caller,
            holder.generator is None,  # another generator will make its own release
        )
