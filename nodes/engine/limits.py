"""Collects the use of the plugins' shared limits, and explains their refusals.

A state machine's refusal is replicated state, so its text can neither change nor depend on who
reads it. A plugin lists those in `refusals`, and the response gets the limit's current words.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from ...protocols.limits.admission import TALLY_S
from ...protocols.limits.catalog import MEMORY, Limit, Use
from ...protocols.limits.shortages import Shortages
from ...protocols.limits.subscriptions import SubscriptionLimit
from ...protocols.plugin import Failure, Plugin, Request, Result
from ...protocols.plugin_hosting.faults import is_third_party


class SharedLimits:
    def __init__(self, plugins: Sequence[Plugin], shortages: Shortages) -> None:
        self._shortages = shortages
        own = [one for one in plugins if not is_third_party(type(one))]
        self._plugins: list[Any] = [one for one in own if hasattr(one, "shared_limits")]
        self._plugins += [SubscriptionLimit(p) for p in own if p.name == SubscriptionLimit.name]
        self._refusals: dict[tuple[str, str], tuple[Any, Limit]] = {
            (plugin.name, failure.text): (plugin, limit)
            for plugin in self._plugins
            for failure, limit in plugin.refusals
        }
        self._recent: dict[Limit, tuple[float, Use]] = {}
        """Until when each figure is used. Finding the largest user visits every name."""

    def uses(self) -> list[Use]:
        uses = [use for plugin in self._plugins for use in plugin.shared_limits()]
        own = self._shortages.memory
        return [*uses, MEMORY.use(own.used, own.limit - own.reserve)] if own.limit else uses

    def explain(self, request: Request, result: Result, now: float) -> Result:
        if type(result) is not Failure or (request.plugin, result.text) not in self._refusals:
            return result
        plugin, limit = self._refusals[request.plugin, result.text]
        if limit not in self._recent or now >= self._recent[limit][0]:
            use = next(use for use in plugin.shared_limits() if use.limit == limit.name)
            self._recent[limit] = now + TALLY_S, use
        use = self._recent[limit][1].shown_to(request.readable)
        most = f"{use.most} bytes" if use.resource else use.most
        return replace(result, text=f"{use.subject} are at their limit of {most}; {use.advice()}")
