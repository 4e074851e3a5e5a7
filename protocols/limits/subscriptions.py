"""Reports the limit on subscriptions for the topic plugin, which uses only the public interface."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .catalog import SUBSCRIPTIONS, Largest, Use
from .names import commonest_prefix, sample


class SubscriptionLimit:
    """Stands in for the plugin in the engine's list of those that have limits."""

    name = "_topic"  # The engine may import no protocol.

    def __init__(self, plugin: Any) -> None:
        self._plugin = plugin
        self.refusals = ((plugin.node_full, SUBSCRIPTIONS),)

    def shared_limits(self) -> Iterator[Use]:
        used, most = self._plugin.feeds.usage()
        yield SUBSCRIPTIONS.use(used, most, self._commonest_topic)

    def _commonest_topic(self) -> Largest:
        names, count = self._plugin.feeds.subscribed_names()
        return commonest_prefix(sample(names, count), count)
