"""Removable safeguards of topics; see `safeguards.py`."""

from __future__ import annotations

from typing import Any

from coterie.clients.core.topics import feed
from coterie.protocols.topic import plugin

from support.safeguard_registry import Patch, safeguard

TESTS = "protocols/topic/test_feeds.py::test_"


@safeguard(groups=2, test=f"{TESTS}a_retry_at_the_next_leader_is_not_delivered_again")
def a_subscriber_drops_repeated_messages(patch: Patch) -> None:
    """A subscriber remembers no publisher."""
    patch.setattr(feed, "PUBLISHERS_MAX", 0)


@safeguard(groups=2, test=f"{TESTS}a_lost_notification_flags_the_next_message")
def a_skipped_position_is_a_gap(patch: Patch) -> None:
    """Any later notification counts as the next one."""
    on_notification = feed.Feed.on_notification

    def trusting(self: Any, relayed: Any, *more: Any) -> None:
        if relayed.epoch == self._epoch:
            self._position = max(self._position, relayed.position)
        on_notification(self, relayed, *more)

    patch.setattr(feed.Feed, "on_notification", trusting)


@safeguard(groups=2, test=f"{TESTS}a_new_leader_flags_the_next_message")
def a_new_feed_is_a_gap(patch: Patch) -> None:
    """Subscriptions return without a flag."""
    reopen = feed.Feed._reopen

    def silent(self: Any) -> None:
        reopen(self)
        self._gaps -= 1

    patch.setattr(feed.Feed, "_reopen", silent)


@safeguard(groups=2, test=f"{TESTS}a_deposed_leader_neither_relays_nor_subscribes")
def a_relay_confirms_its_leadership(patch: Patch) -> None:
    """A node relays as long as it believes that it leads."""
    patch.setattr(plugin, "_only_renews", lambda query: True)
