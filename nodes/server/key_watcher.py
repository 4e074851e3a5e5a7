"""Keeps a node's sockets in step with its key file and the members' keys, and logs refused
connections in both directions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ...bus.node_sockets import NodeSockets
from ...bus.security.keys import KeyFileError
from ...bus.timers import until_next_period
from ...clients.config.key_files import KeyFile
from ...protocols.raft.joining.bootstrap import REMOVED
from ...protocols.raft.plugin import Raft
from ..access.freshness import STALE_S
from ..monitoring import logs
from .peers import PeerLinks

POLL_S = 0.5
DENIALS_PER_POLL = 5
"""Further denied connections are only counted."""


class KeyWatcher:
    """`schedule` asks for a turn, and `stop` ends the process with a reason."""

    def __init__(
        self,
        sockets: NodeSockets,
        file: KeyFile | None,
        raft: Raft,
        schedule: Callable[[], None],
        stop: Callable[[str], None],
    ) -> None:
        self._sockets = sockets
        self._file = file
        self._raft = raft
        self._schedule = schedule
        self._stop = stop
        self._denials: set[tuple[str, str, str]] = set()
        self._refusals: set[str] = set()
        self._denied_s = 0.0
        self._trusted = raft.keys.trusted
        self._timer = sockets.loop.call_later(POLL_S, self._poll)
        sockets.access.on_denied = self._on_denied
        sockets.trust(self._trusted)

    def follow(self, peers: PeerLinks) -> None:
        """Call it at the end of a turn in which the keys may have changed."""
        before, trusted = self._trusted, self._raft.keys.trusted
        if trusted is not before and self._file is not None:
            self._trusted = trusted
            self._sockets.trust(trusted)
            if not trusted.awaits_list:
                peers.forget({*before.names.values()} - {*trusted.names.values()})

    def status(self) -> dict[str, Any] | None:
        """The public keys that this node has loaded."""
        if self._file is None:
            return None
        keys = self._file.current
        return {
            "own": keys.own_public,
            "owner": self._file.owner,
            "cluster": list(keys.cluster),
            "admins": list(keys.admins),
            "members": dict(self._trusted.names),
            "admits_cluster_key": self._trusted.shared,
            "failure": self._file.failure,
        }

    def _poll(self) -> None:
        loop = self._sockets.loop
        self._timer = loop.call_later(until_next_period(loop, POLL_S), self._poll)
        self._denials.clear()
        refusals = set(self._sockets.credentials.refusals.values())
        for reason in refusals - self._refusals:
            logs.log(logs.warning, "refused by a peer", reason=reason)
        self._refusals = refusals
        self._sockets.credentials.may_borrow = not self._raft.keys.was_listed()
        self._check_removal()
        try:
            if keys := self._sockets.reload_keys():
                logs.log(logs.info, "keys reloaded", key=keys.public)
                self._raft.use_key(keys.own_public)
                self._schedule()
        except KeyFileError as error:
            logs.log(logs.error, "keys not reloaded", reason=error)

    def _check_removal(self) -> None:
        """A removed node cannot ask whether it was removed. But only a member that is current with
        group 0 denies a key, and it does not lag for long without noticing."""
        sockets = self._sockets
        denied = sockets.credentials.is_denied() and not sockets.access.is_current()
        self._denied_s = self._denied_s + POLL_S if denied and self._raft.keys.was_listed() else 0.0
        if self._denied_s >= 3 * max(STALE_S, self._raft.settings.election_timeout_max_s):
            self._stop(REMOVED.text)

    def _on_denied(self, domain: str, address: str, public: str) -> None:
        self._sockets.counters["key_denied"] += 1
        denial = (domain, address, public)
        if denial not in self._denials and len(self._denials) < DENIALS_PER_POLL:
            self._denials.add(denial)
            logs.log(logs.warning, "connection denied", port=domain, address=address, key=public)

    def close(self) -> None:
        self._timer.cancel()
