"""The interface of a workload: a loop of steps on one client that reports results to a checker.

To simulate another protocol, add its `Workload` to `WORKLOADS` in `pool.py`, its checker to
`Checkers` and, unless it is built in, its plugin to `Scenario.plugins`.
"""

from __future__ import annotations

import random
from typing import ClassVar

from .....clients.errors import CoterieError, Indeterminate
from .....protocols.errors import definite
from .....protocols.plugin import Failure
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..scenario import Scenario


class Workload:
    plugin: ClassVar[str]

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        self.client = client
        self.random = source
        self.checkers = checkers

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        """How many instances a new client runs."""
        raise NotImplementedError

    def begin(self) -> None:
        """Start the next operation, or call `client.ended()` if the client is finishing."""
        raise NotImplementedError


def may_have_happened(result: object) -> bool:
    """Whether an operation with this result may have been applied."""
    if isinstance(result, Failure):
        return not definite(result.code)
    return not isinstance(result, CoterieError) or isinstance(result, Indeterminate)
