"""The durations that cachers and homes must agree on. They allow for 2 % clock drift."""

LEASE_S = 1.0
"""Lease length at a cacher, counted from when it sent the request that the home answered."""

HOME_LEASE_S = LEASE_S * 1.02 + 0.01
"""Lease length at the home, counted from its response. It always outlasts the cacher's."""

ROUND_S = 0.1
"""A confirmed Raft read round proves leadership for this long after it started."""

TAKEOVER_S = (LEASE_S + ROUND_S) * 1.02 + 0.01
"""A new home waits this long before it serves. The previous home may have granted leases until
`ROUND_S` after it lost its majority."""

RENOUNCED_TAKEOVER_S = ROUND_S * 1.02 + 0.01
"""The same wait, if all holders have renounced their leases. The previous home, and the cacher of
its node, may serve reads until `ROUND_S` after it lost its majority."""

BOUNDED_S = 0.25
"""A line may serve bounded-staleness reads for this long after it was requested."""

TTL_SHARE = 0.97
"""A line is used for this share of its value's TTL, because expiry sends no invalidation."""
