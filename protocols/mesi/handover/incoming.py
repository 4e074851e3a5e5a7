"""The successor's side of a handover."""

from __future__ import annotations

from ...replica.commands import Window
from ..home.home import Home
from ..memory import Memory
from ..messages import HandoverDone
from .values import ValueReceiver


class IncomingHandover:
    """What has arrived of one attempt of the home of `term`."""

    def __init__(self, term: int, attempt: int, memory: Memory) -> None:
        self.term = term
        self.attempt = attempt
        self.values = ValueReceiver(memory)
        self.done: HandoverDone | None = None
        self.expires_at = 0.0
        self.confirming = False
        """The new home is applying its log, and then takes over."""
        self._leases_end = 0.0
        self._memory = memory

    def on_done(self, done: HandoverDone, clock: float) -> None:
        if self.done is None:
            self.done, self._leases_end = done, clock + done.wait_us / 1e6

    def precedes(self, home: Home) -> bool:
        """A home in between could have granted leases, and one that has served reported misses."""
        return home.term == self.term + 1 and home.may_inherit

    def is_for(self, home: Home) -> bool:
        return self.done is not None and self.precedes(home)

    def discard(self) -> None:
        self._memory.release(self.values.machine)

    def pass_to(self, home: Home) -> None:
        done, volatile = self.done, home.backend.volatile
        assert done is not None
        if self.values.stored >= done.chunks:
            self.values.apply(done.removed)
            volatile.adopt(self.values.machine)
        else:
            self.discard()
        volatile.offset, volatile.first_term = done.offset, done.first_term
        volatile.taken.update(done.taken)
        volatile.keyed.load(done.keyed)
        for client, done_below, not_after_us, results in done.windows:
            volatile.windows[client] = Window(client, done_below, not_after_us, dict(results))
        home.serving_at, home.may_inherit = min(home.serving_at, self._leases_end), False
