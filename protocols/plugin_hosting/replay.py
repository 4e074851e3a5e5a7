"""Rebuilds a plugin's instance from its journal, in steps. It raises whatever the plugin raises."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from ..plugin import Moment, Result
from ..replica.commands import EncodedResult
from ..replica.replica import Replica, cancelled_response
from .faults import SKIPPED
from .instance import Instance
from .journal import KEYS, RESPONSES, STATE, Apply, Input, Journal, Response, Undo


class Replay:
    """Runs one journal on one new instance. `storable` gives what a window keeps of a result."""

    def __init__(self, name: str, instance: Instance, storable: Callable[[Result], Result]) -> None:
        self._name = name
        self._instance = instance
        self._storable = storable
        self._responses: dict[tuple[int, int], Result] = {}
        """By window and sequence number."""

    def steps(self, journal: Journal, replica: Replica, may_consume: bool) -> Iterator[None]:
        """With `may_consume`, the base is freed as fast as the instance grows."""
        instance = self._instance
        base = journal.base
        instance.create()
        if base.info.is_saved:
            yield from instance.restore(base.take_state() if may_consume else base.of_kind(STATE))
        for chunk in base.of_kind(KEYS):
            instance.keys.restore(chunk)
            yield
        for chunk in base.of_kind(RESPONSES):
            for window, sequence, data in msgspec.msgpack.decode(chunk, type=list[Response]):
                self._responses[window, sequence] = EncodedResult(self._name, data)
        done = 0
        for left in reversed(range(len(journal.pages()) or 1)):
            while done < len(journal.pages()) - left:  # Each step also takes the new pages.
                for one in journal.inputs(journal.pages()[done]):
                    self._run(one)
                done += 1
            if left:
                yield
        instance.moment = Moment()  # Its notifications are long overdue.
        self._install(replica)

    def _run(self, one: Input) -> None:
        instance = self._instance
        responses = self._responses
        if isinstance(one, Undo):
            place = one.window, one.moment().sequence
            responses[place] = cancelled_response(instance.run(one, responses.get(place)))
        elif isinstance(one, Apply):
            instance.keys.expire_all(self._name, one.moment().time_us)
            result = instance.run(one)
            if one.window is not None:
                responses[one.window, one.moment().sequence] = self._storable(result)
        else:
            instance.run(one)

    def _install(self, replica: Replica) -> None:
        """Give the replica the idempotency keys and stored responses of the replay."""
        instance = self._instance
        instance.keys.expire_all(self._name, replica.time_us)
        replica.keyed.tables.pop(self._name, None)
        replica.keyed.tables.update(instance.keys.tables)
        instance.keys = replica.keyed
        for key, window in replica.windows.items():
            for sequence, stored in window.responses.items():
                owner = replica.codec.owner(stored)
                if owner in (self._name, ""):
                    unknown = SKIPPED if owner else stored
                    window.responses[sequence] = self._responses.get((key, sequence), unknown)
