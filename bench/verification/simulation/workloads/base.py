"""What a program of a simulated client is, and how what it was told is judged.

The law: a program is a chain of steps on one client; it asks through the client's core and judges
what it is told by what was told before. When its client is to finish it ends what it began and
begins nothing more. To simulate clients of another protocol, write a module beside
`transactions.py` with a `Program` and the `Judgement` of its histories, and list it in
`PROGRAMS` (`clients.py`); the plugin goes into `World.plugins`, if it is not shipped.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from .....nodes.engine.engine import Engine
    from ..client import SimulatedClient
    from ..simulator import World


class Judgement:
    """What one world's programs of a kind were told; made once per world, and asked at its end."""

    def __init__(self, world: World) -> None:
        self.world = world

    def unfinished(self, engine: Engine) -> str:
        """What is still to come while the clients' sessions are open; "" when nothing is.
        `engine`: of any node that is up to date."""
        return ""

    def left_over(self, engine: Engine) -> str:
        """What is still there though all clients have closed; "" when nothing is."""
        return ""

    def judge(self, engine: Engine) -> None:
        """The run is over: raise `Violation` if a node's state is not what clients were told."""


class Program:
    """One program of a client. `plugin` is whom it asks, `judged_by` what is made once per world
    and handed to every program of the kind."""

    plugin: ClassVar[str] = ""
    judged_by: ClassVar[type[Judgement]] = Judgement

    def __init__(self, client: SimulatedClient, source: random.Random, judgement: Any) -> None:
        self.client = client
        self.random = source
        self.judge = judgement

    @classmethod
    def draw(cls, world: World, source: random.Random) -> int:
        """How many of these run on a new client."""
        raise NotImplementedError

    def begin(self) -> None:
        """The next piece of work; `client.ended()` instead if the client is to finish."""
        raise NotImplementedError
