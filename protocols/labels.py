"""The names of message types in metrics, audit lines and errors.

Dashboards and log filters depend on them, so a renamed class keeps the label that was released.
"""

from __future__ import annotations

_RENAMED: dict[str, dict[str, str]] = {
    "coordination": {
        "AcquirePermit": "TakePermit",
        "BarrierPassed": "Passed",
        "PermitAcquired": "Permitted",
        "PermitsReleased": "Given",
        "ReleasePermits": "GivePermits",
        "ResumeWaking": "GoOn",
    },
    "lock": {
        "ResumeGranting": "OpenLock",
    },
    "mesi": {
        "CacheStats": "Reported",
        "GetCacheStats": "Report",
        "NearRequest": "Attend",
        "NearResponse": "Attended",
        "Processed": "Stepped",
    },
    "placement": {
        "CreatePartitions": "Found",
        "RecordMembers": "Report",
        "TransferLeadership": "HandOver",
        "TransferStarted": "HandingOver",
    },
    "queue": {
        "ConditionStatus": "Awaited",
        "CreditUpdated": "Attended",
        "GetStats": "Look",
        "Processed": "Stepped",
        "QueueStatsList": "Looked",
        "UpdateCredit": "Attend",
        "WatchCondition": "Await",
    },
    "session": {
        "CleanUpSession": "EmptySession",
        "KeepAliveRequest": "Pulse",
        "KeepAliveResponse": "Pulsed",
        "RenewSession": "KeepAlive",
        "SessionRenewed": "KeptAlive",
    },
}
"""Released labels, by package and present class name."""

_LABELS = {
    (f"{__package__}.{package}.messages", name): label
    for package, labels in _RENAMED.items()
    for name, label in labels.items()
}


def label_of(kind: type) -> str:
    return _LABELS.get((kind.__module__, kind.__name__), kind.__name__)
