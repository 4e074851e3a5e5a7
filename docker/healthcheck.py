"""The image's health check. `docker inspect` shows why it failed.

The status code of /health ignores the Redis store, because locks and queues work without it.
A container is healthy only if its cache works too.
"""

import json
import os
import sys
from http.client import HTTPConnection


def problems() -> list[str]:
    # urllib would follow the proxy settings that Docker passes to containers.
    connection = HTTPConnection("127.0.0.1", int(os.environ["COTERIE_HTTP_PORT"]), timeout=3)
    try:
        connection.request("GET", "/health")
        health = json.load(connection.getresponse())
    except OSError as error:
        return [f"the node does not answer: {error}"]
    messages = [reason["message"] for reason in health["reasons"]]
    store = health["store"]
    if store and (store["failure"] or not store["up"]):
        messages.append(store["failure"] or "the node has not reached the Redis store yet")
    return messages


if __name__ == "__main__":
    sys.exit("\n".join(problems()) or 0)
