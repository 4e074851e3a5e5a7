"""The claims by which release 0.9 runs a task of its outbox once.

Each message of such a task has a `send_id`. The first to write the task's key in a cache decides:

| Writer | Value | Effect |
|---|---|---|
| a worker | the `send_id` of its message | only that message runs |
| `cancel` | `cancelled:` and any text | no message runs |
| a sender | `kept:` and the id of the task that held the key | that task stands for this one |
"""

from __future__ import annotations

import contextlib
import json

from ....cache.keys import key
from ....cache.requests import TTL_MAX_S
from ....errors import Full
from ..._shared.site import Site

TTL_S = 7 * 86_400
CANCELLED = "cancelled:"


class Claims:
    def __init__(self, site: Site) -> None:
        self._site = site

    def read(self, task_id: str) -> str:
        return str(self._site.cache("tasks.starts").get(key(task_id), b"").decode())

    def add(self, task_id: str, value: str, ttl_s: float = TTL_S) -> None:
        ttl_s = min(ttl_s, TTL_MAX_S)
        with contextlib.suppress(Full):  # A full cache must not stop the tasks.
            self._site.cache("tasks.starts").add(key(task_id), value.encode(), ttl=ttl_s)

    def is_void(self, body: bytes, *, claim: bool = False) -> bool:
        """Whether a message must not run. With `claim`, it takes an undecided task first."""
        if b'"send_id":' not in body or "send_id" not in (values := json.loads(body)):
            return False
        if claim:
            self.add(values["id"], values["send_id"])
        return self.read(values["id"]) not in ("", values["send_id"])
