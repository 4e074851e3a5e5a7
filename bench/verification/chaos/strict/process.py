"""A client process of a strict run. Its only argument is an `Assignment` as JSON."""

from __future__ import annotations

import logging
import sys

import msgspec

from .....clients.sync import Client
from .activities import Activities
from .http_caller import HttpCaller
from .messages import VETERAN, Assignment
from .visitors import visitors
from .worker import Worker


def main(assignment: Assignment) -> None:
    activities = Activities(assignment.name)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    logging.getLogger().addHandler(activities)
    activities.listen()
    if assignment.worker is None:
        caller = HttpCaller(assignment, activities)
        activities.run([*visitors(assignment, activities), *caller.activities()])
        return
    # A client never forgets the endpoints that it was given, so only the lasting one is.
    endpoint = activities.orders.endpoints[VETERAN]
    with (
        activities.checking("start or end"),
        Client(endpoint, name=assignment.name, keys=assignment.keys) as client,
    ):
        Worker(client, assignment, activities).run()


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Assignment))
