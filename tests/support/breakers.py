"""Waits for the Celery adapter's client after an outage."""

import coterie

from support.processes import until


def wait_for_recovery(cluster):
    def responds():
        try:
            cluster.cache("topology").get("exchanges")
        except coterie.Unavailable:
            return False
        return not cluster.breaker.is_open

    until(responds, "the client reconnects")
