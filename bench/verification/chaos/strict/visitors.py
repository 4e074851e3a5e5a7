"""Clients that come and go: each connects, uses a lock, a queue or a near cache, and closes."""

from __future__ import annotations

import random
from functools import partial

from .....clients.sync import Client
from . import checks
from .activities import Activities, Activity
from .checks import DURABLE, Numbered
from .messages import Assignment

VISITS_PER_S = 2.85
"""A little over 5,000 in 30 minutes."""

THREADS = 4
TASKS = ("turn", "message", "lock", "lock", "read", "read")


def visitors(assignment: Assignment, activities: Activities) -> list[Activity]:
    source = random.Random(f"{assignment.seed}/visitors")

    def visit(numbered: Numbered) -> None:
        name = f"visitor-{source.getrandbits(32):08x}"
        with Client(activities.orders.endpoints, name=name, keys=assignment.keys) as client:
            task = source.choice(TASKS)
            if task == "turn":
                caches = checks.open_caches(client, 0, 0)
                checks.take_turn(client, caches, source.randrange(checks.SLOTS))
            elif task == "message":
                checks.pass_message(client, numbered)
            elif task == "lock":
                client.lock(name).acquire(timeout=checks.WAIT_S)  # Closing releases it.
            else:
                key = checks.line_key(source.randrange(assignment.sizes.near_lines))
                checks.read_lines(DURABLE, client.cache(DURABLE, near=10), [key])
        activities.count("short-lived clients")

    return [
        Activity(f"visitors {n}", VISITS_PER_S / THREADS, partial(visit, Numbered(f"visits/{n}")))
        for n in range(THREADS)
    ]
