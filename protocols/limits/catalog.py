"""Every shared limit, and the words with which warnings and refusals describe its use."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

WARNING_SHARE = 0.75

RESERVE_DIVISOR, RESERVE_MAX = 8, 256 << 20

ALLOWANCE_DIVISOR, ALLOWANCE_BYTES = 32, 2 << 20
"""What one user may have of a limit, however much the others use. The smaller one counts."""


def reserve_of(limit: int) -> int:
    return min(limit // RESERVE_DIVISOR, RESERVE_MAX)


def allowance_of(limit: int) -> int:
    return min(limit // ALLOWANCE_DIVISOR, ALLOWANCE_BYTES)


class Largest(NamedTuple):
    """A limit's largest user and its share. `detail` and `step` are for this user in particular."""

    name: str = ""
    share: int = 0
    detail: str = ""
    step: str = ""


class Use(msgspec.Struct, frozen=True):
    """A limit on one node, as in its status. It carries its words, so a tool needs no table.

    `share` is 0 if the largest user is unknown, and `largest` is None if it is hidden.
    """

    limit: str
    subject: str
    resource: str
    user: str
    rule: str
    step: str
    used: int
    most: int
    largest: str | None = None
    share: int = 0
    detail: str = ""

    @property
    def ratio(self) -> float:
        return self.used / max(1, self.most)

    def shown_to(self, readable: Callable[[str], bool] | None) -> Use:
        """Hide a name that the reader may not read. A reader without `readable` is an admin."""
        if readable is None or self.largest is None or (self.rule and readable(self.largest)):
            return self
        return msgspec.structs.replace(self, largest=None, detail="")

    def describe_largest(self, size: Callable[[int], str] = "{} bytes".format) -> str:
        if not self.share:
            return ""
        if self.largest is None:
            return f"another user's {self.user} holds the most"
        amount = size(self.share) if self.resource else self.share
        return f"{self.user} {self.largest!r} holds {amount}{self.detail}"

    def advice(self) -> str:
        """The end of a refusal."""
        return f"{self.describe_largest()}: {self.step}" if self.share else self.step


class Limit(NamedTuple):
    """`subject` fills it, and one `user` has a share. Reading a user's name needs a `rule` of this
    kind, or with "" an admin. A limit with a `resource` counts bytes, and any other names."""

    name: str
    subject: str
    user: str
    rule: str
    step: str
    resource: str = ""

    def use(self, used: int, most: int, find_largest: Callable[[], Largest] = Largest) -> Use:
        """The search for the largest user is skipped while nobody is warned."""
        is_high = used >= WARNING_SHARE * most
        return self.use_by(find_largest() if is_high else Largest(), used, most)

    def use_by(self, largest: Largest, used: int, most: int) -> Use:
        words = self.name, self.subject, self.resource, self.user, self.rule
        name = largest.name if largest.share else None
        step = largest.step or self.step
        return Use(*words, step, used, most, name, largest.share, largest.detail)


MEMORY = Limit(
    "memory", "stored data and connections", "", "",
    "delete or release what is no longer needed, or give the nodes more memory", "memory",
)  # fmt: skip
QUEUE_MEMORY = Limit(
    "queue_memory_bytes", "queues", "queue", "queue",
    "consume or purge the largest queue, or add memory and raise --queue-memory-bytes if it is set",
    "memory",
)  # fmt: skip
QUEUE_DISK = Limit(
    "queue_disk_bytes", "queues", "queue", "queue",
    "consume or purge the largest queue, add disk space, or raise --queue-disk-bytes", "disk",
)  # fmt: skip
CACHE_MEMORY = Limit(
    "cache_memory_bytes", "durable caches", "cache", "cache",
    "delete keys, shorten their ttl, or add memory and raise --cache-memory-bytes if it is set",
    "memory",
)  # fmt: skip
CACHE_PARTITION = Limit(
    "cache_partition_bytes", "a partition's durable caches", "cache", "cache",
    "delete keys, or shorten their ttl", "size",
)  # fmt: skip
QUEUES = Limit(
    "queues", "a partition's queues", "prefix", "queue", "delete some with 'coterie queue delete'"
)
CACHE_SETTINGS = Limit(
    "cache_settings", "caches with settings", "prefix", "cache",
    "delete some with 'coterie cache delete-settings'",
)  # fmt: skip
FENCES = Limit(
    "fences", "fences", "prefix", "lock",
    "delete finished ones with delete() or 'coterie locks delete-fence'",
)  # fmt: skip
DURABLE_EVENTS = Limit("durable_events", "set durable events", "prefix", "lock", "clear some")
PRIMITIVES = Limit(
    "primitives", "semaphores, events and other primitives", "client", "",
    "close the clients that no longer need theirs",
)  # fmt: skip
LOCKS = Limit("locks", "held locks", "client", "", "release some, or close their clients")
SESSIONS = Limit("sessions", "sessions", "client prefix", "", "close the unused clients")
SUBSCRIPTIONS = Limit("subscriptions", "subscriptions", "prefix", "topic", "close some")
USERS = Limit("users", "users", "prefix", "", "remove some with 'coterie user remove'")
