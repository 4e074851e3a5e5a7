"""Ties a request to the Raft term in which its client first sent it.

A partition's leader puts its term in the microseconds of the log time that it reports. Clients of
all versions add whole milliseconds to get `not_after_us`, and keep that value in retries.
"""

TERMS = 1_000
"""Stamps repeat after this many terms, far more than can serve before a request expires."""


def stamped(time_us: int, term: int) -> int:
    return time_us - time_us % TERMS + term % TERMS


def has_stamp(not_after_us: int, term: int) -> bool:
    return not_after_us % TERMS == term % TERMS
