"""coterie's HTTP API, through one keep-alive connection of the standard library's client."""

from __future__ import annotations

from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection, HTTPResponse
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

from msgspec import json

from .base import WAIT_S, Api
from .coterie import CACHE, Coterie


def send(
    connection: HTTPConnection, request: str, body: Any = None, **headers: str
) -> HTTPResponse:
    """`request` is a method and a path. A body other than bytes is sent as JSON."""
    if not isinstance(body, bytes | None):
        body, headers = json.encode(body), {"Content-Type": "application/json"}
    method, path = request.split()
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise RuntimeError(f"{request} got {response.status}: {response.read()!r}")
    return response


class Http(Api):
    async def open(self) -> Api:
        self._connection = self._connect(self.stack)
        return await Coterie(self.site, False, self.stack).open()

    def _connect(self, stack: AsyncExitStack) -> HTTPConnection:
        address = urlsplit(self.site.http).netloc
        return stack.enter_context(closing(HTTPConnection(address, timeout=WAIT_S)))

    def _call(self, request: str, body: Any = None, **headers: str) -> Any:
        return json.decode(send(self._connection, request, body, **headers).read())

    def get(self, key: str) -> bytes:
        return send(self._connection, f"GET /cache/{CACHE}/{key}").read()

    def set(self, key: str, value: bytes) -> None:
        self._call(f"PUT /cache/{CACHE}/{key}", value)

    def delete(self, key: str) -> Any:
        return self._call(f"DELETE /cache/{CACHE}/{key}")["deleted"]

    def incr(self, key: str) -> Any:
        return self._call(f"POST /api/cache/incr?name={CACHE}", {"key": key})["value"]

    def update(self, key: str, value: bytes) -> Any:
        response = send(self._connection, f"GET /cache/{CACHE}/{key}")
        response.read()
        condition = {"If-Match": response.headers["ETag"]}
        return self._call(f"PUT /cache/{CACHE}/{key}", value, **condition)

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        entries = self._call(f"POST /api/cache/get?name={CACHE}", {"keys": keys})["entries"]
        return {entry["key"]: entry["value"].encode() for entry in entries}

    def set_many(self, values: dict[str, bytes]) -> None:
        entries = [{"key": key, "value": value.decode()} for key, value in values.items()]
        self._call(f"POST /api/cache/set?name={CACHE}", {"entries": entries})

    def delete_many(self, keys: list[str]) -> None:
        self._call(f"POST /api/cache/delete?name={CACHE}", {"keys": keys})

    def lock(self, name: str, kind: str) -> Any:
        session, token = self._call("POST /session")["session"], 0
        self.stack.callback(self._call, f"DELETE /session/{session}")

        def acquire() -> Any:
            nonlocal token
            body = {"session": session, "shared": kind == "shared"}
            token = self._call(f"POST /lock/{name}", body)["token"]
            return token

        def release() -> None:
            self._call(f"DELETE /lock/{name}?session={session}&token={token}")

        return SimpleNamespace(acquire=acquire, release=release)

    def first_lock(self, name: str) -> Any:
        self._connection.close()  # The next request connects anew.
        taken = self._call(f"POST /lock/{name}")
        self._call(f"DELETE /session/{taken['session']}")
        return taken["token"]

    def put(self, name: str, body: bytes, delay: float = 0, key: str | None = None) -> None:
        self._call(f"POST /queue/{name}?delay={delay}" + (f"&key={key}" if key else ""), body)

    def put_many(self, name: str, bodies: list[bytes], delay: float = 0) -> None:
        messages = [{"body": body.decode(), "delay": delay} for body in bodies]
        self._call(f"POST /api/queue/put?name={name}", {"messages": messages})

    def _receive(self, name: str, most: int) -> Any:
        body = {"max": most, "timeout": WAIT_S / 2}
        return self._call(f"POST /queue/{name}/receive", body)["messages"]

    def take(self, name: str) -> Any:
        [message] = self._receive(name, 1)
        self._call(f"POST /queue/{name}/{message['id']}/ack", {"token": message["token"]})
        return message["body"].encode()

    def consume(self, name: str, count: int, most: int) -> list[bytes]:
        bodies: list[bytes] = []
        while len(bodies) < count and (messages := self._receive(name, most)):
            bodies += [message["body"].encode() for message in messages]
            acks = [{"id": message["id"], "token": message["token"]} for message in messages]
            self._call(f"POST /api/queue/settle?name={name}", {"ack": acks})
        return bodies

    def find(self, name: str, key: str) -> Any:
        [job] = self._call(f"GET /api/queue/messages?name={name}&key={key}&full=true")["items"]
        return job["body"].encode()

    def cancel(self, name: str, key: str) -> Any:
        return self._call(f"POST /api/queue/cancel?name={name}&key={key}")["count"]

    def cancel_group(self, name: str, group: str) -> Any:
        return self._call(f"POST /api/queue/cancel?name={name}&group={group}")["count"]

    def largest_groups(self, name: str, count: int) -> list[str]:
        listed = self._call(f"GET /api/queue/groups?name={name}&n={count}")["groups"]
        return [one["name"] for one in listed]

    def reschedule(self, name: str, key: str, delay: float) -> Any:
        request = f"POST /api/queue/reschedule?name={name}&key={key}&delay={delay}"
        return self._call(request)["count"]

    def publish(self, name: str, body: bytes) -> None:
        self._call(f"POST /topic/{name}", body)

    def subscribe(self, name: str, stack: AsyncExitStack) -> Any:
        def receive() -> Any:
            event = next(line for line in stream if line.startswith(b"data:"))
            return json.decode(event.removeprefix(b"data:"))["body"].encode()

        stream = send(self._connect(stack), f"GET /topic/{name}")
        return receive
