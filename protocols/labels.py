"""The names of message types in metrics, audit lines and errors.

Dashboards and log filters depend on them, so a renamed class keeps the label that was released.
"""

from __future__ import annotations

_RENAMED: dict[str, dict[str, str]] = {}
"""Released labels, by package and present class name."""

_LABELS = {
    (f"{__package__}.{package}.messages", name): label
    for package, labels in _RENAMED.items()
    for name, label in labels.items()
}


def label_of(kind: type) -> str:
    return _LABELS.get((kind.__module__, kind.__name__), kind.__name__)
