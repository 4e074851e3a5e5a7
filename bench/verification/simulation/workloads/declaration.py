"""Declares a cache's settings before a workload uses it, as `clients/cache/settings.py` does."""

from __future__ import annotations

from collections.abc import Callable

from .....clients.core.core import Call
from .....protocols.errors import Code
from .....protocols.mesi.messages import Configure, Settings
from .....protocols.mesi.settings import DURABLE
from .....protocols.plugin import Failure
from .....protocols.records import CLUSTER_VERSION
from ..client import SimulatedClient
from ..mix import CacheMode
from ..violation import Violation

RETRY_S = 0.3


class Declaration:
    """Calls `declared` once every partition has the settings. Gives up when the run ends."""

    def __init__(
        self,
        client: SimulatedClient,
        mode: CacheMode,
        reached: set[str],
        declared: Callable[[CacheMode], None],
    ) -> None:
        self._client = client
        self._mode = mode
        self._reached = reached
        self._declared = declared
        self._partitions = client.scenario.drawn.groups - 1

    def start(self) -> None:
        if self._mode.evicts:
            self._client.running += 1
            self._send(1)
        else:
            self._declared(self._mode)

    def _send(self, group: int) -> None:
        client, mode = self._client, self._mode
        if client.finishing:
            client.ended()
        elif group > self._partitions:
            self._declared(mode)
            client.ended()
        else:
            # One partition's share of a bounded cache is the whole `max_bytes`.
            operation = Configure(mode.name, mode.durable, mode.max_bytes, 1)
            client.submit("mesi", operation, self._on_response, group=group)

    def _on_response(self, call: Call) -> None:
        result, mode = call.result, self._mode
        if type(result) is Settings:
            # An upgrade repairs a declaration that is under way.
            upgrades = self._client.scenario.deployment.first_version < CLUSTER_VERSION
            differs = (result.durable, result.max_bytes) != (mode.durable, mode.max_bytes)
            if differs and not (upgrades and result == DURABLE):
                raise Violation(f"group {call.group} has {result} for {mode}")
            self._client.after(0, self._send, call.group + 1)
            return
        if isinstance(result, Failure) and result.code is Code.UNSUPPORTED:
            self._reached.add("unsupported_request")
        self._client.after(RETRY_S, self._send, call.group)
