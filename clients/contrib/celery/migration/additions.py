"""Reads the additions to a chord that release 0.9 could not log, for lack of room.

The adding task and the added part carry the part's id in the chord's body. The first of them to end
logs the addition.
"""

from __future__ import annotations

from typing import Any

OPTION = "coterie_additions"


def carried_by(body: Any) -> list[str]:
    """Return the ids of the added parts that the chord's log may lack."""
    return list((body or {}).get("options", {}).get(OPTION, ()))


def without_additions(body: Any) -> dict[str, Any]:
    options = {name: value for name, value in body["options"].items() if name != OPTION}
    return {**body, "options": options}
