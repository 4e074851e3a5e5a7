"""Clients that come and go: each connects, takes a turn, passes a message and closes."""

from __future__ import annotations

import random
from functools import partial

from .....clients.sync import Client
from . import checks
from .activities import Activities, Activity
from .checks import Numbered
from .messages import Assignment

VISITS_PER_S = 2.85
"""A little over 5,000 in 30 minutes."""

THREADS = 4


def visitors(assignment: Assignment, activities: Activities) -> list[Activity]:
    source = random.Random(f"{assignment.seed}/visitors")

    def visit(numbered: Numbered) -> None:
        name = f"visitor-{source.getrandbits(32):08x}"
        with Client(activities.orders.endpoints, name=name, keys=assignment.keys) as client:
            checks.pass_message(client, numbered)
            caches = checks.open_caches(client, 0, 0)
            checks.take_turn(client, caches, source.randrange(checks.SLOTS))
        activities.count("short-lived clients")

    return [
        Activity(f"visitors {n}", VISITS_PER_S / THREADS, partial(visit, Numbered(f"visits/{n}")))
        for n in range(THREADS)
    ]
