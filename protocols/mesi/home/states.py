"""The states of a line at its home.

They are not stored, but follow from the directory and the writes in progress: see `state_of`.
"""

from __future__ import annotations

from enum import Enum

from ...common.transitions import Transition
from ..messages import Name
from .home import Home


class HomeState(Enum):
    I = "No holder has a lease"  # noqa: E741
    S = "Holders may have clean copies"
    E = "One holder may have a clean copy, and was told that it is the only one"
    M = "One holder owns it, and may have a dirty copy"
    RECALLING = "Waiting for the owner to acknowledge or write back"
    WRITING = "Waiting for a write, clear or eviction to be stored and for its invalidation"


I, S, E, M, RECALLING, WRITING = HomeState  # noqa: E741

TRANSITIONS = (
    Transition([I, S], "fetch", [E], "No other holder is recorded"),
    Transition([I, E], "fetch", [S], "Another holder is recorded. One in E is downgraded"),
    Transition([I, S, E], "write", [WRITING], "Linearizable fetches wait until it completes"),
    Transition([M], "recall", [RECALLING], "Before any other use of the line"),
    Transition([M, RECALLING], "write", [WRITING], "The owner's write-back"),
    Transition([S, E], "eviction", [WRITING], "The home drops the value to free memory"),
    Transition([M], "eviction", [RECALLING]),
    Transition(
        [RECALLING, WRITING],
        "completion",
        [I],
        "Every holder has acknowledged or lost its lease, and any write is stored",
    ),
    Transition([WRITING], "completion", [S, E], "A clear leaves the holders recorded"),
    Transition([WRITING], "completion", [M], "The write-back failed. A recall follows"),
    Transition([I], "grant to the writer", [E, M], "M if it uses write-back and nobody waits"),
    Transition([S, E, M], "lease expires", [I], "That of the last holder, which stays recorded"),
    Transition([I], "lease renewed", [S, E, M], "No write or recall came while it had expired"),
    Transition([S, E, M], "holder leaves", [I], "The last holder closes, or gives up the line"),
)


def state_of(home: Home, name: Name) -> HomeState:
    directory, batches, now = home.directory, home.writes.batches, home.port.now()
    batch = batches.get(name)
    if batch is not None and batch.dirty and not batch.writes:
        return RECALLING
    clear = batches.get((name[0], ""))
    if batch is not None or (clear is not None and clear.invalidation is not None):
        return WRITING
    holders = directory.live_holders(name, now)
    states = [directory.state(holder, name) for holder in holders]
    return HomeState[states[0]] if len(states) == 1 else S if states else I
