"""Why the last delivery of a message failed.

Causes are kept beside the records, so a message that never failed pays nothing. `live` and `dead`
are replicated state, including their order and the wording of a type.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator
from itertools import chain, islice
from operator import attrgetter

import msgspec

from ...common.sorted_keys import SortedKeys
from ..messages import CAUSE_BYTES_MAX, REJECTED, Settlement, clip
from .packed.names import PackedNames
from .packed.pages import Packing, PagedMap
from .packed.records import DEAD
from .records import STEP, text_memory
from .usage import Usage

EXPIRED, REFUSED, REJECTION = "lease expired", "refused", "rejected"
"""The types that are not an exception's."""

NAME_BYTES_MAX = 120
"""Of a type, a worker or a label."""

CAUSE_BYTES, LABEL_BYTES = 350, 200
"""Memory overhead of a cause, and of a label that several dead letters have."""

LABELS_LISTED = 20

LIVE_MAX = 10_000
"""Live messages that keep their cause. A nack cannot be refused for want of memory, so a failing
backlog would otherwise grow to several times the node's limit."""


class Cause(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`at_us` is real time."""

    type: str
    text: str
    worker: str
    at_us: int

    @classmethod
    def of(cls, row: Settlement, worker: str, at_us: int) -> Cause:
        """A nack's reason has the form "type: text"."""
        kind, text = REJECTION, clip(row.reason, CAUSE_BYTES_MAX)
        if row.verb != REJECTED:
            kind, _, rest = text.partition(": ")
            is_type = 0 < len(kind.encode()) <= NAME_BYTES_MAX
            kind, text = (kind, rest) if is_type else (REFUSED, text)
        return cls(kind, text, worker, at_us)

    @property
    def label(self) -> str:
        """What dead letters are counted by. Text after a colon tends to differ for each."""
        if self.type != REJECTION or not self.text:
            return self.type
        return clip(f"{REJECTION}: {self.text.partition(': ')[0]}", NAME_BYTES_MAX)

    def shortened(self) -> Cause:
        """The same cause, with only the text that its label needs."""
        head, colon, _ = self.text.partition(": ")
        text = (head + colon)[:NAME_BYTES_MAX] if self.type == REJECTION else ""
        return Cause(self.type, text, self.worker, self.at_us)

    @property
    def memory(self) -> int:
        return (
            CAUSE_BYTES + text_memory(self.type) + text_memory(self.text) + text_memory(self.worker)
        )


_PACKING = Packing(msgspec.msgpack.Decoder(Cause).decode, attrgetter("memory"), DEAD.page_entries)


class Labels:
    """Counts dead letters by label. Each can have its own, which would be too many to sort in a
    query, or to keep as objects."""

    __slots__ = ("_counts", "_ranking", "_single", "_usage")

    def __init__(self, usage: Usage) -> None:
        self._usage = usage
        self._single = PackedNames(usage)
        self._counts: dict[str, int] = {}
        """Of the other labels."""
        self._ranking: SortedKeys[str] = SortedKeys()

    def __iter__(self) -> Iterator[tuple[str, int]]:
        """Yield each label and its count, the commonest first."""
        for key in self._ranking:
            label = key.partition(" ")[2]
            yield label, self._counts[label]
        for label in self._single:
            yield label, 1

    def __contains__(self, label: str) -> bool:
        return label in self._counts or self._single.get(label) is not None

    def count(self, label: str, change: int) -> None:
        if count := self._counts.pop(label, 0):
            self._ranking.remove(_rank(label, count))
            self._usage.add_fixed(-label_memory(label))
        elif self._single.pop(label) is not None:
            count = 1
        count += change
        if count == 1:
            self._single.add(label)
        elif count:
            self._counts[label] = count
            self._ranking.add(_rank(label, count))
            self._usage.add_fixed(label_memory(label))

    def count_all(self, labels: Iterable[str]) -> None:
        """As `count(label, 1)` for each label."""
        singles = []
        for label, count in Counter(labels).items():
            if count == 1 and label not in self._counts:
                singles.append(label)
            else:
                self.count(label, count)
        for label in self._single.add_absent(singles):
            self.count(label, 1)

    def free(self) -> Iterator[None]:
        while self._single.clear_step(STEP) or self._counts:
            for _ in range(min(STEP, len(self._counts))):
                self._usage.add_fixed(-label_memory(self._counts.popitem()[0]))
            yield

    def recount(self, usage: Usage) -> None:
        """Charge `usage` what the labels should have charged their own."""
        usage.add_fixed(sum(map(label_memory, self._counts)))
        self._single.recount(usage)


class Causes:
    """One queue's causes by message id, the latest last."""

    __slots__ = ("_usage", "dead", "labels", "live")

    def __init__(self, usage: Usage) -> None:
        self._usage = usage
        self.live: dict[int, Cause] = {}
        self.dead = PagedMap(_PACKING, usage)
        self.labels = Labels(usage)

    def get(self, message: int) -> Cause | None:
        return self.live.get(message) or self.dead.get(message)

    def is_among(self, dead_letter: int, labels: Container[str]) -> bool:
        """Whether the dead letter has a cause with one of these labels."""
        cause = self.dead.get(dead_letter)
        return cause is not None and cause.label in labels

    def set(self, message: int, cause: Cause) -> None:
        self.drop(message)
        self.live[message] = cause
        self._usage.add_fixed(cause.memory)
        if len(self.live) > LIVE_MAX:
            self.drop(next(iter(self.live)))

    def drop_live(self, message: int) -> None:
        """As `drop`, without a search of the dead letters."""
        if message in self.live:
            self.drop(message)

    def mark_dead(self, message: int) -> None:
        if (cause := self.live.pop(message, None)) is not None:
            self.dead.add(message, cause)
            self.labels.count(cause.label, 1)

    def add_dead(self, messages: list[int], causes: list[Cause]) -> None:
        """As `set` and `mark_dead` for each of these dead letters, which have no cause yet."""
        self._usage.add_fixed(sum([cause.memory for cause in causes]))
        self.dead.extend(messages, causes)
        self.labels.count_all([cause.label for cause in causes])

    def drop(self, message: int) -> None:
        if self.dead.count and (cause := self.dead.get(message)) is not None:
            self.dead.remove(message, cause)
            self.labels.count(cause.label, -1)
        elif (cause := self.live.pop(message, None)) is None:
            return
        self._usage.add_fixed(-cause.memory)
        if not self.live:
            self.live.clear()  # an emptied dict keeps its table

    def commonest(self) -> tuple[tuple[str, int], ...]:
        return tuple(islice(self.labels, LABELS_LISTED))

    def free_live(self, keep: Container[int] = ()) -> Iterator[None]:
        """Detach the live causes now, except `keep`, and return the steps that free them."""
        old = self.live
        self.live = {message: old.pop(message) for message in list(old) if message in keep}
        return self._free(old.values())

    def free_dead(self) -> Iterator[None]:
        steps = chain(self._free(self.dead.drain()), self.labels.free())
        self.dead, self.labels = PagedMap(_PACKING, self._usage), Labels(self._usage)
        return steps

    def _free(self, causes: Iterable[Cause]) -> Iterator[None]:
        for count, cause in enumerate(causes, 1):
            self._usage.add_fixed(-cause.memory)
            if count % STEP == 0:
                yield


def label_memory(label: str) -> int:
    return LABEL_BYTES + 2 * text_memory(label)


def _rank(label: str, count: int) -> str:
    """Sorts by falling count, then by label."""
    return f"{10**9 - count:09} {label}"
