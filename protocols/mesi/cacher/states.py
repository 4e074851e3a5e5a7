"""The states of a line at a holder, named as in Nagarajan et al. 2020, chapter 8.

A transient state XY_Z is on its way from X to Y, and waits for data (D) or an acknowledgement (A).
Only M, E and S are stored, in the line. The others follow from what is in flight: see `state_of`.
"""

from __future__ import annotations

from enum import Enum

from ...common.transitions import Transition
from ..messages import LINEARIZABLE, Name
from .cacher import Cacher


class HolderState(Enum):
    I = "Not cached"  # noqa: E741
    S = "Clean. Others may hold it"
    E = "Clean. The home has granted it to nobody else"
    M = "Dirty: written in this process, and not yet at the home"
    IS_D = "A fetch is in flight, or the renewal of the line's expired lease"
    IS_DI = "A fetch is in flight, and an invalidation has overtaken it"
    IM_A = "An own write is in flight"
    MI_A = "A write-back is due or in flight. Invalidations are acknowledged only after it"


I, S, E, M, IS_D, IS_DI, IM_A, MI_A = HolderState  # noqa: E741

TRANSITIONS = (
    Transition([I, S, E], "read misses", [IS_D], "From S or E if the lease or TTL has run out"),
    Transition([IS_D], "lease renewed", [E, S], "The line was kept, and no write has changed it"),
    Transition([IS_D], "fill", [E, S, I], "I if the lease or TTL has run out meanwhile"),
    Transition([IS_DI], "fill", [E, S], "The value is not older than the invalidation"),
    Transition(
        [IS_DI],
        "fill",
        [I, IS_D],
        "It is older, so it is not cached. Readers that arrived after the fetch need another one",
    ),
    Transition(
        [IS_D, IS_DI], "fetch fails", [I, IS_D], "Or is cancelled. IS_D if later readers wait"
    ),
    Transition([E], "downgrade", [S], "Another holder fetched the line"),
    Transition([S, E], "invalidation", [I], "The holder then acknowledges"),
    Transition([IS_D], "invalidation", [IS_DI]),
    Transition([M], "invalidation", [MI_A], "A recall"),
    Transition([I, S, E], "write sent", [IM_A]),
    Transition(
        [IM_A, MI_A],
        "write response",
        [E, I],
        "E if the home granted the line, and no invalidation overtook the response",
    ),
    Transition([E], "local write", [M], "Only if the home made this holder the owner"),
    Transition([M], "release", [MI_A], "The timer, `flush()`, or a request that goes to the home"),
    Transition([E], "release", [I], "An owner's request goes to the home"),
    Transition([S, E], "eviction", [I], "The home is not told"),
    Transition([M], "eviction", [MI_A]),
)
"""For one request of a line at a time. Bounded reads and closing are left out. An own write may
overlap a fetch, and then overtakes it as an invalidation does."""


def state_of(cacher: Cacher, name: Name) -> HolderState:
    """A line keeps its state when its lease or TTL runs out, but no longer serves reads."""
    if name in cacher.dirty.pending:
        return MI_A
    if name in cacher.writes:
        return IM_A
    flight = cacher.flights.get((name, LINEARIZABLE))
    if flight is not None:
        return IS_DI if flight.floor else IS_D
    lru = cacher.lines.find(name[0])
    line = lru.get(name) if lru is not None else None
    return I if line is None else HolderState[line.state]
