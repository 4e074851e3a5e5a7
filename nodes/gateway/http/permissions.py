"""Who may call each HTTP path on a node with keys. A path that is not listed needs the admin role.

A user's requests reach the cluster as that user (`users.py`), so the nodes apply the same rules as
to its key. A route that answers from the node's own state must filter by `Request.rights`.
"""

from __future__ import annotations

PUBLIC = "no token"
ANY_USER = "any token"
RULES = "the user's rules"
FILTERED = "any token; lists only what the user may see"
ADMIN = "the admin role"

PERMISSIONS = {
    "/": PUBLIC,
    "/static/{name}": PUBLIC,
    "/health": PUBLIC,
    "/live": PUBLIC,
    "/metrics": ANY_USER,
    "/openapi.json": ANY_USER,
    "/whoami": ANY_USER,
    "/session": ANY_USER,
    "/session/{id}": ANY_USER,
    "/transaction": ANY_USER,
    "/transaction/{id}": ANY_USER,
    "/lock": ANY_USER,
    "/lock/{name}": RULES,
    "/queue/{name}": RULES,
    "/queue/{name}/receive": RULES,
    "/queue/{name}/{message}/ack": RULES,
    "/queue/{name}/{message}/nack": RULES,
    "/queue/{name}/{message}/extend": RULES,
    "/queue/{name}/{message}/reject": RULES,
    "/topic/{name}": RULES,
    "/cache/{name}/{key}": RULES,
    "/plugin/{name}/{message}": RULES,
    "/api/cluster": ANY_USER,
    "/api/locks": FILTERED,
    "/api/waits": FILTERED,
    "/api/queues": FILTERED,
    "/api/caches": FILTERED,
    "/api/clients": FILTERED,
    "/api/topics": FILTERED,
    "/api/semaphores": FILTERED,
    "/api/elections": FILTERED,
    "/api/lock/release": ADMIN,
    "/api/lock": RULES,
    "/api/queue": RULES,
    "/api/queue/messages": RULES,
    "/api/queue/pause": RULES,
    "/api/queue/resume": RULES,
    "/api/queue/purge": RULES,
    "/api/queue/redrive": RULES,
    "/api/queue/discard": RULES,
    "/api/queue/schedule/run": RULES,
    "/api/queue/why": RULES,
    "/api/queue/configure": RULES,
    "/api/queue/put": RULES,
    "/api/queue/settle": RULES,
    "/api/queue/retry": RULES,
    "/api/queue/cancel": RULES,
    "/api/queue/reschedule": RULES,
    "/api/queue/schedule": RULES,
    "/api/queue/groups": RULES,
    "/api/queue/schedules": RULES,
    "/api/queue/unschedule": RULES,
    "/api/cache/line": RULES,
    "/api/cache/get": RULES,
    "/api/cache/watch": RULES,
    "/api/cache/set": RULES,
    "/api/cache/delete": RULES,
    "/api/cache/incr": RULES,
}
