"""Routes the replies to control commands by name, which saves the commits of a declaration.

kombu declares, binds and deletes a reply queue for each command, and container probes send commands
all day. If every worker's ID says so (owners.py), that queue stays out of the catalog. A
worker that finds no binding sends to the queue that the routing key implies.

A late reply or a killed caller leaves such a queue behind. Their common prefix lets a sweep find
them.
"""

from __future__ import annotations

import hashlib
import re

from .....protocols.checking import is_valid_name
from ..cluster import Cluster
from .catalog import Catalog
from .owners import Owners, replies_by_name

REPLY_QUEUE = re.compile(r"[0-9a-f-]{36}\.reply\.(?P<commands>.+\.pidbox)")
"""Each control command makes one. The group is the exchange of the commands."""
KEPT_S = 10.0
"""A caller subscribes only after it has sent its command, so replies wait at least this long."""
PREFIX = "celery.pidbox-reply."
_UNBOUND = re.compile(re.escape(PREFIX) + "[0-9a-f]{32}")


def is_unbound(queue: str) -> bool:
    return _UNBOUND.fullmatch(queue) is not None


class Replies:
    def __init__(self, cluster: Cluster, catalog: Catalog, owners: Owners) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._owners = owners

    def name_of(self, queue: str) -> str | None:
        """Return the unbound queue for a reply queue. A hashed name would have no common prefix."""
        if not REPLY_QUEUE.fullmatch(queue):
            return None
        digest = hashlib.blake2b(queue.encode(errors="surrogatepass"), digest_size=16).hexdigest()
        return PREFIX + digest if is_valid_name(self._cluster.prefix + PREFIX + digest) else None

    def open(self, queue: str) -> str | None:
        """Return an empty queue to use in place of this one, if all workers would reply to it."""
        if (name := self.name_of(queue)) is None or not self._is_known_to_all(queue):
            return None
        stored = self._cluster.queue(name)
        if stored.qsize():  # kombu would count late replies as those to the next command.
            stored.purge()
        return name

    def _is_known_to_all(self, queue: str) -> bool:
        match = REPLY_QUEUE.fullmatch(queue)
        assert match is not None
        workers = self._catalog.bindings(match["commands"]).all()
        owners = self._owners.in_use(workers)
        return bool(workers) and all(
            owners.get(one) and all(map(replies_by_name, owners[one])) for one in workers
        )

    def stored(self) -> set[str]:
        prefix = self._cluster.prefix
        queues = self._cluster.client.queues(prefix + PREFIX)
        return set(filter(is_unbound, (one["name"].removeprefix(prefix) for one in queues)))

    def delete_if_unused(self, name: str) -> None:
        stored = self._cluster.queue(name)
        stats = stored.stats()
        is_recent = stats["ready"] and stats["oldest"] < max(KEPT_S, self._cluster.lease)
        if not (stats["consumers"] or stats["leased"] or is_recent):
            stored.delete()
