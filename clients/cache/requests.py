"""What caches ask of the cluster, and what the answers mean: the same for tasks and for threads.

The law: arguments are checked before anything is sent. What may be answered here, by a near line,
goes nowhere.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

from ...protocols.mesi import messages as mesi
from ...protocols.mesi.eviction import Line, Shelf
from ...protocols.plugin import Failure, Message
from ..arguments import check_name
from ..codecs import Codec, encoder_of
from ..core.core import Call
from ..errors import CoterieError, Indeterminate, Unavailable, error_of, result_of
from ..runtime.clock import now
from .core import PLUGIN, WriteRequest, near_read, node_read, partition_key

if TYPE_CHECKING:
    from ..runtime.driver import Driver

Consistency: TypeAlias = Literal["linearizable", "bounded"]
NEAR_MAX = 10_000_000
TTL_MAX_S = 10 * 365 * 86_400.0
AT_ONCE = 1_000
BYTES_AT_ONCE = 8 * 1024 * 1024
"""Operations of one call that are under way at once, and about how many bytes of values. More would
keep the nodes busy for so long that they take each other for dead."""


class Entry(NamedTuple):
    """A value, its version, and the MESI letter of its line at the cache that served it: M (being
    written there), E, S, or I if it keeps none."""

    value: Any
    version: int
    state: str


class Asking:
    """The part of a cache object that is the same for tasks and threads."""

    def __init__(
        self, driver: Driver, name: str, near: int, consistency: Consistency, codec: Codec
    ) -> None:
        check_name(name, "cache")
        if isinstance(near, bool) or not isinstance(near, int) or not 0 <= near <= NEAR_MAX:
            raise ValueError(f"near={near!r}: it is a number of lines from 0 to {NEAR_MAX}")
        if consistency not in ("linearizable", "bounded"):
            text = "it is 'linearizable' or 'bounded' (up to 250 ms old)"
            raise ValueError(f"consistency={consistency!r}: {text}")
        self.name = name
        self._driver = driver
        self._near = near
        self._bounded = consistency == "bounded"
        self._encoder = encoder_of(codec)
        self._shelf: Shelf | None = None
        self._hit: Callable[[mesi.Name], Line | None] | None = None
        """Set once the near lines are there: the way of a hit, on any thread."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    # Lines

    def bring_near(self) -> None:
        """On the loop: let there be near lines, if they are wanted."""
        if self._near and (self._shelf is None or not self._shelf.capacity):
            self._driver.attach()
            shelf = self._shelf = self._driver.caches().shelf(self.name, self._near)
            self._hit = shelf.hit_bounded if self._bounded else shelf.hit

    def reading(self, key: str) -> Call | Line:
        """The near line, or a read to be asked."""
        check_name(key, "cache key")
        self.bring_near()
        if self._hit is None:
            return node_read(self.name, key, self._bounded)
        return self._hit((self.name, key)) or near_read((self.name, key), self._bounded)

    def value_of(self, line: Line | mesi.Entry, default: Any = None) -> Any:
        """What a line or an answer says, decoded anew."""
        value = line.value
        return default if value is None or not line.version else self.decoded(value)

    def decoded(self, value: bytes) -> Any:
        return value if self._encoder.loads is None else self._encoder.loads(value)

    def entry_of(self, key: str, line: Line | mesi.Entry) -> Entry:
        """Raises KeyError for what is absent."""
        if line.value is None or not line.version:
            raise KeyError(key)
        state = line.state
        if isinstance(line, Line) and self._shelf is not None:
            state = self._shelf.state((self.name, key))
        return Entry(self.value_of(line), line.version, state)

    # Writes

    def writing(self, operation: Any) -> Call:
        """A write, asked of the home of its key."""
        check_name(operation.key, "cache key")
        self.bring_near()
        name = (self.name, operation.key)
        if self._hit is None:
            return Call(PLUGIN, operation, key=partition_key(name))
        return WriteRequest(operation=operation, name=name, key=partition_key(name))

    def set_of(self, key: str, value: Any, ttl: float | None) -> Call:
        return self.writing(mesi.Set(self.name, key, self._encoder.dumps(value), ttl_us(ttl)))

    # Partitions

    async def groups(self) -> range:
        """The numbers of all partitions. Raises `Unavailable`."""
        driver = self._driver
        driver.attach()
        core = driver.core
        assert core is not None
        if not core.partitions:
            began, timeout_s = now(), driver.settings.timeout
            driver.caches()  # takes part, so that there is somebody to beat
            core.keepalive_soon(1)
            driver.flush_soon()
            if not await driver.until(lambda: bool(core.partitions), timeout_s):
                raise Unavailable(core.nodes.silence(now() - began, began, "answer"))
        return range(1, core.partitions + 1)

    async def ask(self, call: Call) -> Any:
        """The result of a call, or raise what it stands for. Cancelled, a read leaves nothing
        behind; a write goes on."""
        call.future = self._driver.future()
        self._driver.submit(call)
        try:
            return result_of(await call.future)
        except BaseException:
            self._driver.cancel(call)
            raise

    async def ask_all(self, calls: Iterable[Call], at_once: int = AT_ONCE) -> list[Any]:
        """The results of calls that leave together: what failed is in its place, as the exception
        that it stands for."""
        results: list[Any] = []
        for part in parts(list(calls), at_once):
            try:
                for call in part:
                    call.future = self._driver.future()
                    self._driver.submit(call)
                results += [failed_or_not(await call.future) for call in part]
            except BaseException:
                for call in part:
                    if call.future is not None and not call.future.done():
                        self._driver.cancel(call)
                raise
        return results

    async def asked_everywhere(self, operation: Message) -> list[Any]:
        """The results of asking every partition, as those of `ask_all`."""
        calls = [Call(PLUGIN, operation, group=group) for group in await self.groups()]
        return await self.ask_all(calls)

    async def ask_everywhere(self, operation: Message) -> list[Any]:
        """The same; raises what any of them stands for."""
        return [raised_or_not(result) for result in await self.asked_everywhere(operation)]


def parts(calls: Sequence[Call], at_once: int) -> Iterator[list[Call]]:
    """Calls in their order, as many together as may be under way at once."""
    part: list[Call] = []
    size = 0
    for call in calls:
        if len(part) == at_once or size >= BYTES_AT_ONCE:
            yield part
            part, size = [], 0
        part.append(call)
        size += len(getattr(call.operation, "value", None) or b"")
    if part:
        yield part


def failed_or_not(result: Any) -> Any:
    return error_of(result) if isinstance(result, Failure) else result


def raised_or_not(result: Any) -> Any:
    if isinstance(result, BaseException):
        raise result
    return result


def first_failure(results: Iterable[Any]) -> BaseException | None:
    """What to raise for several writes, of which some may have failed. `Unavailable` says that
    nothing was done, so it is none where anything was."""
    failure: BaseException | None = None
    done = False
    for result in results:
        if not isinstance(result, BaseException):
            done = True
        elif failure is None:
            failure = result
    if done and isinstance(failure, Unavailable):
        return Indeterminate(f"a part of it was done, but not all: {failure}")
    return failure


def all_written(keys: Iterable[str], results: Iterable[Any]) -> None:
    """Raise what the first write that failed stands for, with a note of which ones did."""
    results = list(results)
    first = first_failure(results)
    if first is not None:
        pairs = zip(keys, results, strict=True)
        failed = [key for key, result in pairs if isinstance(result, BaseException)]
        named = ", ".join(map(repr, failed[:10]))
        more = f" and {len(failed) - 10} more" if len(failed) > 10 else ""
        first.add_note(f"of these keys it is not certain that they were written: {named}{more}")
        raise first


def ttl_us(ttl: float | None) -> int:
    """A time to live as it is sent; None: for ever. Raises ValueError."""
    if ttl is None:
        return 0
    if not 0 < ttl <= TTL_MAX_S:
        raise ValueError(f"ttl={ttl!r}: it is a number of seconds above 0, or None for ever")
    return max(1, round(ttl * 1e6))


def expected(result: Any, kind: type[Any]) -> Any:
    """The result, which is of this kind. Raises `CoterieError`."""
    if type(result) is not kind:
        raise CoterieError(f"the cluster answered {result!r} of a cache")
    return result
