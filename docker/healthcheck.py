"""The image's health check. `docker inspect` shows why it failed.

The status code of /health ignores the Redis store, because locks and queues work without it.
A container is healthy only if its cache works too.

The node may have its settings from flags or a file, so this tries what they can select: HTTP or
HTTPS, on loopback or only on the container's address.

Docker knows only success and failure, and shows `starting` until the first of them. So while the
node's start makes progress (see nodes/start_progress.py), the check waits and gives neither.
"""

import json
import os
import socket
import ssl
import sys
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection

TIMEOUT_S, STALL_S, POLL_S = 3, 30, 1
DEFAULT_PORT = 8001


def get_health(connection: HTTPConnection) -> dict:
    # urllib would follow the proxy settings that Docker passes to containers.
    with closing(connection):
        connection.request("GET", "/health", headers={"Host": "localhost"})
        return json.load(connection.getresponse())


def health_at(host: str, port: int) -> dict:
    try:
        return get_health(HTTPConnection(host, port, timeout=TIMEOUT_S))
    except (ConnectionResetError, HTTPException):
        # The request holds no secret and stays in the container, so any certificate will do.
        unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        unverified.check_hostname = False
        unverified.verify_mode = ssl.CERT_NONE
        return get_health(HTTPSConnection(host, port, timeout=TIMEOUT_S, context=unverified))


def http_port() -> int:
    """The node's port. A link called coterie-http replaces the image's variable with a URL."""
    text = os.environ["COTERIE_HTTP_PORT"]
    return DEFAULT_PORT if "://" in text else int(text)


def problems() -> list[str]:
    port = http_port()
    try:
        try:
            health = health_at("127.0.0.1", port)
        except ConnectionRefusedError:
            health = health_at(socket.gethostname(), port)
    except (OSError, HTTPException) as error:
        return [f"the node does not answer: {error}"]
    messages = [reason["message"] for reason in health["reasons"]]
    store = health["store"]
    if store and (store["failure"] or not store["up"]):
        messages.append(store["failure"] or "the node has not reached the Redis store yet")
    return messages


def is_starting() -> bool:
    try:
        reported_at = os.path.getmtime(os.path.join(os.environ["COTERIE_DATA"], "starting"))
    except (KeyError, OSError):
        return False
    return abs(time.time() - reported_at) < STALL_S


def check() -> list[str]:
    while is_starting():
        time.sleep(POLL_S)
    return problems()


if __name__ == "__main__":
    sys.exit("\n".join(check()) or 0)
