"""The interface of a protocol's client half. Like a node's plugin, it does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar, NamedTuple, Protocol, Self

from ...protocols.plugin import GroupId, Notification, Query, Result
from .calls import Deadlines
from .policy import NEVER, next_keepalive
from .records import Call

__all__ = [
    "NEVER", "Call", "ClientPlugin", "ClientPort", "Deadlines", "Environment", "next_keepalive",
]  # fmt: skip


class ClientPort(Protocol):
    """A client plugin's access to its client."""

    client: int
    """This client's id. It is a secret."""
    closing: bool
    listeners: dict[str, Callable[[Sequence[Any]], None]]
    """By plugin, who gets its notifications besides its client plugin."""

    @property
    def partitions(self) -> int:
        """The number of partitions, or 0 until a node has reported it. To make the client ask,
        submit a call with a `key`."""

    @property
    def group_of(self) -> Callable[[str], GroupId]:
        """Gives the partition of a key, or 0 while their number is unknown."""

    def submit(self, call: Call, now: float) -> None:
        """Send a call, with retries. Its `done` callback follows. Raises `CoterieError`."""

    def complete(self, call: Call, result: object) -> None:
        """Give a result, a `Failure` or an exception to the caller of a request."""

    def watch_leaders(self, now: float) -> None:
        """Have the nodes announce new leaders to this client for a limited time.

        To keep that up, call it every few seconds. It sends a request only when one is due.
        """


class Environment(NamedTuple):
    """What a process gives its client plugins. `endpoints` are the nodes that it prefers."""

    clock: Callable[[], float]
    warn: Callable[[str], None]
    endpoints: Sequence[str]


class ClientPlugin:
    """Batches a protocol's requests, and keeps its soft state.

    A plain `Call` goes to the cluster. An instance of a subclass of `Call` is a *request*, which
    goes to a client plugin. A client creates that plugin at its first request, and again after a
    fork.

    `await client.channel(YourClass).request(call)` hands a request to `YourClass`. Set both
    `call.plugin` and `YourClass.plugin` to the plugin's name. A `Failure` or an exception comes
    back as the result, so pass the result to `result_of`, which raises it.
    """

    plugin: ClassVar[str]
    """The name of the node's plugin."""

    def __init__(self, port: ClientPort) -> None:
        self.port = port

    @classmethod
    def create(cls, port: Any, environment: Environment) -> Self:
        """Override this if the constructor needs more than the port."""
        return cls(port)

    def submit(self, call: Call, now: float, /) -> None:
        """Take a request, and `port.complete` it now or later. May raise `CoterieError`."""
        raise NotImplementedError

    def cancel(self, call: Call, now: float, /) -> None:
        """Called when the caller of `request(call, cancel=True)` has given up. The request may have
        completed already, even in an earlier instance of this client plugin."""

    def flush(self, now: float) -> None:
        """Submit the requests batched during this turn."""

    def groups(self) -> Iterable[GroupId]:
        """Return the partitions that currently need keepalives."""
        return ()

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        """Build a keepalive for one of `groups`. Called three times a second, and on a leader
        change."""
        return None

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        """Handle the response of the leader of `term`. The client handles retryable failures."""

    def on_notification(self, notification: Notification, now: float) -> None:
        """Handle a message pushed by a leader. Notifications can be lost or duplicated."""

    def on_notifications_lost(self, now: float) -> None:
        """Called when a connection was replaced, so notifications may be lost. It is called only
        while `ClientPort.watch_leaders` is in force."""

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        """Handle a partition's new leader or term. Before its first request, a plugin gets this
        call for each leader that the client already knows."""

    def deadline(self) -> float | None:
        """Return when `on_deadline` is next due."""
        return None

    def on_deadline(self, now: float) -> None:
        """Run the timers that are due."""

    def close(self, now: float) -> None:
        """Complete the pending requests, and submit final calls to partitions. The client waits for
        these calls, and for earlier ones with a `done` callback, normally for at most 2 s. Calls to
        group 0 fail at once. A request that is still pending then raises `CoterieError`."""

    def forget(self) -> None:
        """Called when a forked child or a reopened client discards this instance. Clear any state
        that the application's threads read directly, such as a local cache."""
