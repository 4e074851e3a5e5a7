"""The application's reference to a channel: it decides when a client is dropped, and pickles it."""

from __future__ import annotations

import secrets
import sys
import warnings
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from ..assembly import BUILTIN
from ..core.plugin import ClientPlugin
from ..core.sending.nodes import LastSeen
from ..settings import Settings
from . import forks
from .channel import Channel
from .driver import Driver, is_third_party
from .host import REAL_HOST, Host
from .loop_thread import LoopThread

COPIES_MAX = 16

_copies: dict[bytes, Handle] = {}
"""Recently unpickled clients, so that a pool worker connects once and not once per task."""
with_default_endpoints: WeakSet[Handle] = WeakSet()
"""The clients that were given no endpoints, for `redirection.py`."""


class Handle:
    """A `Channel` shared by a client and its named objects. The loop and its thread do not refer to
    it, so it is collected with the last of them."""

    def __init__(self, settings: Settings, blocking: bool, host: Host = REAL_HOST) -> None:
        self._id = secrets.token_bytes(16)
        self.settings = settings
        """The driver gets them at the next `enter` while it is not connected."""
        self.driver = Driver(settings, BUILTIN, host)
        self.thread = LoopThread(self.driver) if blocking else None
        channel: Channel = self.thread or self.driver
        # Bound once, so that the handle adds no call layer.
        self.request, self.run, self.commit = channel.request, channel.run, channel.commit
        self.submit, self.submit_all = channel.submit, channel.submit_all
        self.submit_soon, self.cancel = channel.submit_soon, channel.cancel
        self.attach, self.future, self.can_wait = channel.attach, channel.future, channel.can_wait
        self.caller, self.set_deadline = channel.caller, channel.set_deadline
        self.join_later, self.join_soon = channel.join_later, channel.join_soon
        self.now = channel.now
        if settings.has_default_endpoints:
            with_default_endpoints.add(self)

    @property
    def closed(self) -> bool:
        return (self.thread or self.driver).closed

    def enter(self) -> None:
        """Begin a `with` block, which reopens a closed client."""
        forks.check()
        if self.closed:
            (self.thread or self.driver).reopen()
        if self.driver.core is None:
            if self.settings.endpoints != self.driver.settings.endpoints:
                self.driver.recalled = LastSeen()
            self.driver.settings = self.settings

    def __reduce__(self) -> tuple[Any, ...]:
        added = [kind for kind in list(self.driver.kinds.values()) if is_third_party(kind)]
        arguments = self._id, self.settings, self.thread is not None, *added
        is_moving = self.settings is not self.driver.settings
        last_seen = LastSeen() if is_moving else self.driver.last_seen()
        return _copy, arguments, {"last_seen": tuple(last_seen)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.driver.recalled = LastSeen(*state["last_seen"])

    # Bound as a default, because Python may have cleared the module's names by then.
    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return
        forks.check()
        driver = getattr(self, "driver", None)  # missing if __init__ was interrupted
        if driver is None or driver.core is None or self.closed:
            return
        driver.closer.drop()
        text = f"client {driver.name!r} was not closed; it stays connected while it holds anything"
        warnings.warn(text, ResourceWarning, stacklevel=2)


def _copy(
    original: bytes, settings: Settings, blocking: bool, *added: type[ClientPlugin]
) -> Handle:
    handle = _copies.pop(original, None)
    if handle is None or handle.closed or handle.settings.endpoints != settings.endpoints:
        handle = Handle(settings, blocking)
    handle.driver.kinds |= {kind.plugin: kind for kind in added}
    _copies[original] = handle
    for oldest in list(_copies)[:-COPIES_MAX]:
        _copies.pop(oldest, None)
    return handle
