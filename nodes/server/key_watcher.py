"""Applies changes of a node's key file, and logs refused connections in both directions."""

from __future__ import annotations

from ...bus.node_sockets import NodeSockets
from ...bus.security.keys import KeyFileError
from ..monitoring import logs

POLL_S = 0.5
DENIALS_PER_POLL = 5
"""Further denied connections are only counted."""


class KeyWatcher:
    def __init__(self, sockets: NodeSockets) -> None:
        self._sockets = sockets
        self._denials: set[tuple[str, str, str]] = set()
        self._refusals: set[str] = set()
        self._timer = sockets.loop.call_later(POLL_S, self._poll)
        sockets.access.on_denied = self._on_denied

    def _poll(self) -> None:
        self._timer = self._sockets.loop.call_later(POLL_S, self._poll)
        self._denials.clear()
        refusals = set(self._sockets.credentials.refusals.values())
        for reason in refusals - self._refusals:
            logs.log(logs.warning, "refused by a peer", reason=reason)
        self._refusals = refusals
        try:
            if keys := self._sockets.reload_keys():
                logs.log(logs.info, "keys reloaded", key=keys.public)
        except KeyFileError as error:
            logs.log(logs.error, "keys not reloaded", reason=error)

    def _on_denied(self, domain: str, address: str, public: str) -> None:
        self._sockets.counters["key_denied"] += 1
        denial = (domain, address, public)
        if denial not in self._denials and len(self._denials) < DENIALS_PER_POLL:
            self._denials.add(denial)
            logs.log(logs.warning, "connection denied", port=domain, address=address, key=public)

    def close(self) -> None:
        self._timer.cancel()
