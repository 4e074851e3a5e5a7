"""A caller of the HTTP API. It sends each request to a random node, and never retries."""

from __future__ import annotations

import contextlib
import http.client
import json
import random
from typing import Any

from . import checks
from .activities import Activities, Activity
from .checks import COUNTERS, DURABLE, VOLATILE, WAIT_S, WRITE_BACK, Numbered, Violated
from .messages import Assignment

PAGES = ("/api/cluster", "/metrics", "/api/queues", "/api/locks", "/api/caches", "/api/clients")


class HttpCaller:
    def __init__(self, assignment: Assignment, activities: Activities) -> None:
        self._activities = activities
        self._random = random.Random(f"{assignment.seed}/http")
        self._headers = {"Authorization": f"Bearer {assignment.token}"} if assignment.token else {}
        self._messages = Numbered("http")

    def activities(self) -> list[Activity]:
        return [
            Activity("HTTP turns", 0.3, self._take_turn),
            Activity("HTTP messages", 0.4, self._pass_message),
            Activity("dashboard", 0.2, self._look),
        ]

    def _request(self, method: str, path: str, body: bytes | dict[str, Any] = b"") -> bytes | None:
        """The response's body, or None for a key that is absent."""
        url = self._random.choice(self._activities.orders.http)
        headers = self._headers
        if isinstance(body, dict):
            headers = {**headers, "Content-Type": "application/json"}
            body = json.dumps(body).encode()
        connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=2 * WAIT_S)
        with contextlib.closing(connection):
            connection.request(method, path, body or None, headers)
            response = connection.getresponse()
            content = response.read()
        self._activities.count("HTTP requests")
        if response.status == 404 and path.startswith("/cache/"):
            return None
        if response.status >= 300:
            text = f"{method} {url}{path.partition('?')[0]}: {response.status} {content!r:.300}"
            raise Violated(checks.ERROR, text)
        return content

    def _json(self, method: str, path: str, body: bytes | dict[str, Any] = b"") -> Any:
        return json.loads(self._request(method, path, body) or b"null")

    def _take_turn(self) -> None:
        """As `checks.take_turn`."""
        key = checks.slot_key(self._random.randrange(checks.SLOTS))
        counter, record = (f"/cache/{COUNTERS}/{one}" for one in (key, checks.record_key(key)))
        names = (DURABLE, VOLATILE, WRITE_BACK)
        session = self._json("POST", "/session")["session"]
        try:
            grant = self._json("POST", f"/lock/{key}", {"session": session, "timeout": WAIT_S})
            values = {name: self._request("GET", f"/cache/{name}/{key}") for name in names}
            number = int(self._request("GET", counter) or b"") + 1
            turn = checks.Turn(key, number, self._request("GET", record))
            for path in (counter, *(f"/cache/{name}/{key}" for name in names)):
                self._request("PUT", path, turn.value)
            self._request("PUT", record, turn.record)
            self._request("DELETE", f"/lock/{key}?session={session}&token={grant['token']}")
        finally:
            self._request("DELETE", f"/session/{session}")
        turn.check(values)

    def _pass_message(self) -> None:
        path = f"/queue/{self._messages.queue}"
        with self._messages.putting() as body:
            self._request("POST", path, body)
        with self._messages.receiving():
            messages = self._json("POST", f"{path}/receive", {"timeout": WAIT_S})["messages"]
        if not messages:
            raise Violated(checks.LOST_MESSAGE, f"{path} delivered none in {WAIT_S:g} s")
        (message,) = messages
        try:
            self._messages.check(message["body"].encode(), message["deliveries"])
        finally:
            self._request("POST", f"{path}/{message['id']}/ack", {"token": message["token"]})

    def _look(self) -> None:
        page = self._json("GET", self._random.choice(PAGES))
        if page.get("verdict") == "unavailable":
            raise Violated(checks.ERROR, f"the cluster is called unavailable: {page['reasons']}")
