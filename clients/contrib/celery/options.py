"""Checks the settings that a site brings from Redis. docs/celery.md explains those in `APPLIED`.

kombu and Celery apply these as on Redis: `body_encoding`, `max_retries`, `interval_start`,
`interval_step`, `interval_max`, `connect_retries_timeout`, `errback`, `callback`, `result_expires`,
`result_chord_ordered`, `result_chord_expires`, `result_failure_expires` and `result_compression`.

The others are ignored. Each item begins with the reason:

- Workers extend their leases: `visibility_timeout`, `ack_emulation`, `unacked_key`,
  `unacked_index_key`, `unacked_mutex_key`, `unacked_mutex_expire`, `unacked_restore_limit`,
  `unacked_restore_interval`, `unacked_restore_throttle`.
- The cluster pushes messages and results: `sep`, `fanout_prefix`, `fanout_patterns`,
  `polling_interval`, `brpop_timeout`, `result_chord_join_timeout`.
- The client manages its connections: `socket_timeout`, `socket_connect_timeout`,
  `retry_on_timeout`, `redis_socket_timeout`, `redis_socket_connect_timeout`,
  `redis_retry_on_timeout`, `retry_policy`, `additional_connection_errors`, `max_connections`,
  `socket_keepalive`, `socket_keepalive_options`, `health_check_interval`, `client_name`,
  `redis_max_connections`, `redis_socket_keepalive`, `redis_backend_health_check_interval`,
  `redis_client_name`, `master_name`, `min_other_sentinels`, `sentinel_kwargs`,
  `sentinel_fanout_compat`.
- The URL and key file replace them: `redis_host`, `redis_port`, `redis_db`, `redis_username`,
  `redis_password`, `credential_provider`, `redis_backend_credential_provider`,
  `reauth_check_interval`.
- Celery ignores it on any broker but Redis: `worker_disable_prefetch`.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from typing import Any

from ...config.parsing import PLACEHOLDER
from .cluster import Cluster

PRIORITY_MAX = 127
REDIS_PRIORITY_MAX = 9

QUEUE_RANKS: dict[str, Callable[[str, int], Any]] = {
    "round_robin": lambda queue, position: None,
    "priority": lambda queue, position: position,
    "sorted": lambda queue, position: queue,
}
"""For each `queue_order_strategy`, what a consumer's queues are ordered by."""


APPLIED = (
    "adopt_unprefixed",
    "confirm_publish",
    "deadletter_queue",
    "global_keyprefix",
    "priority_steps",
    "queue_order_strategy",
    "result_chord_ordered",
)
IN_URL = ("keys", "lease", "max_deliveries", "namespace")
SIMILARITY = 0.85


def refuse_slips(options: Mapping[str, Any]) -> None:
    """Other unknown transport options are ignored, as they may be meant for another broker."""
    for name in options.keys() - APPLIED:
        if name in IN_URL:
            raise ValueError(f"{name} is not a transport option; give it in the coterie:// URL")
        if meant := get_close_matches(str(name).lower(), APPLIED, 1, SIMILARITY):
            raise ValueError(f"there is no transport option {name!r}; write {meant[0]}")
    # Only this form, because sites that come from Redis Cluster have a hash tag in braces.
    if "${" in str(options.get("global_keyprefix")):
        raise ValueError(f"global_keyprefix {PLACEHOLDER}")


def require_encryption(setting: str, value: object, cluster: Cluster) -> None:
    """A site that asked for TLS must not get plain text."""
    if value and not cluster.encrypted:
        raise ValueError(
            f"{setting} is set, but coterie encrypts with a key file and not with TLS. "
            f"Add ?keys=FILE to the URL, or remove {setting}"
        )


class TransportOptions:
    """The `broker_transport_options` that have a meaning here. Raises ValueError."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        refuse_slips(options)
        self.keyprefix = options.get("global_keyprefix") or ""
        if not isinstance(self.keyprefix, str):
            raise ValueError(f"global_keyprefix must be text, not {self.keyprefix!r}")
        self.adopt_unprefixed = options.get("adopt_unprefixed")
        if self.adopt_unprefixed not in (None, True, False):
            raise ValueError(
                f"adopt_unprefixed must be True or False, not {self.adopt_unprefixed!r}"
            )
        self.confirm_publish = options.get("confirm_publish", True)
        if self.confirm_publish not in (True, False):
            raise ValueError(f"confirm_publish must be True or False, not {self.confirm_publish!r}")
        strategy = options.get("queue_order_strategy") or "round_robin"
        if strategy not in QUEUE_RANKS:
            raise ValueError(
                f"queue_order_strategy must be one of {', '.join(QUEUE_RANKS)}, not {strategy!r}"
            )
        self.rank = QUEUE_RANKS[strategy]
        steps = options.get("priority_steps") or ()
        if not isinstance(steps, list | tuple | range) or any(type(n) is not int for n in steps):
            raise ValueError(f"priority_steps must be a list of whole numbers, not {steps!r}")
        self._steps = sorted(steps)
        self.has_priority_steps = bool(steps)

    def stored_priority(self, priority: int) -> int:
        """With `priority_steps`, lower is first and a step's priorities are equal, as on Redis."""
        if not self._steps:
            return priority
        return max(0, PRIORITY_MAX - bisect(self._steps, min(priority, REDIS_PRIORITY_MAX)))
