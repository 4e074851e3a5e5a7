"""Retry and keepalive settings that the control group and the partitions share."""

from ...protocols.errors import Code

RETRYABLE = (Code.NOT_LEADER, Code.LEADER_LOST, Code.BUSY, Code.UNKNOWN_GROUP, Code.DISK_FULL)
"""Failures after which a request is resent under the same sequence number."""

KEEPALIVE_S = 0.333
"""Interval of keepalives and of the checks for stalled requests."""

KEEPALIVES_MAX = 512
"""Unanswered keepalives to remember."""

SUSPECT_S = 0.2
"""A leader that has not responded for this long triggers leader discovery."""

RESEND_S = 1.0
"""A request with no response is resent after this long, even if the leader answers others."""

NOT_AFTER_US = 60_000_000
"""A request without a session may be applied for this much log time after it is first sent."""

LOG_TIME_AGE_S = 30.0
"""A log time reported longer ago than this is too old to compute `not_after_us` from."""

NEVER = float("inf")
"""The value of a timer that is not set."""

LONG_AGO = float("-inf")
"""The time of an event that has not happened."""
