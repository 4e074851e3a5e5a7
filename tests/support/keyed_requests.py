"""A request that a release has recorded in its fixtures, and that today's nodes get again."""

from support.http_client import http_request


def keyed_incr(port, key):
    url, headers = f"http://127.0.0.1:{port}", {"Idempotency-Key": key}
    reply = http_request(url, "POST", "/api/cache/incr?name=hits", {"key": "home"}, headers=headers)
    return reply.json["value"]
