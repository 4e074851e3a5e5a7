"""Passes a home's state to its successor in a planned leadership transfer.

The old home copies its volatile values and recalls its leases while it still serves. Once it has
lost the leadership, it sends `HandoverDone`. It can then neither serve nor grant again, so the
message stays true however late it arrives, and nothing needs to be logged or revoked.

The home of the very next term may serve as soon as that message allows. Without it, a new home
waits for a full lease and starts with no volatile values, as after a crash.
"""

from .manager import HandoverManager

__all__ = ["HandoverManager"]
