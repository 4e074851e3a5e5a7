"""Carries the additions to a chord that a full cache has refused, in the chord's body.

The chord must learn of an added part before that part or its adder returns, or it could end early.
A deferred write may come later than that, and a task that waited for room would starve the others.
So both tasks carry the part's id, also through retries, and log the addition just before they end.
"""

from __future__ import annotations

from typing import Any

OPTION = "coterie_additions"


def carried_by(body: Any) -> list[str]:
    """Return the ids of the added parts that the chord's log may lack."""
    return list((body or {}).get("options", {}).get(OPTION, ()))


def carrying(body: Any, task_ids: list[str]) -> dict[str, Any]:
    """Return a copy of a body that carries only these ids."""
    options = {name: value for name, value in body.get("options", {}).items() if name != OPTION}
    if task_ids:
        options[OPTION] = task_ids
    return {**body, "options": options}


def hand_on(request: Any, refused: list[str]) -> None:
    """Give the part that is being added its refused id, if any, and the adder all of them.

    `Task.add_to_chord` has put `request.chord` itself into the part's signature.
    """
    parts_body = request.chord
    request.chord = carrying(parts_body, carried_by(parts_body) + refused)
    parts_body.update(carrying(parts_body, refused))
