"""A standard `EventSource` outlasts every transient error, and learns of its own reconnects."""

import http.client
import json
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest

from support.browser import Browser
from support.clusters import new_cluster
from support.fixtures import path_name  # noqa: F401

ACCEPT = {"Accept": "text/event-stream"}
SCRIPT = """
window.seen = {opens: 0, errors: [], messages: []};
const source = new EventSource("/topic/news");
source.onopen = () => seen.opens++;
source.onerror = (event) => event.data && seen.errors.push(JSON.parse(event.data).error);
source.onmessage = (event) => seen.messages.push(JSON.parse(event.data));
"""


@contextmanager
def get(url, topic, headers):
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        connection.request("GET", f"/topic/{topic}", headers=headers)
        with connection.getresponse() as response:
            yield response


def test_a_lasting_error_keeps_its_status(cluster):
    with get(cluster.http[0], "%0A", ACCEPT) as response:
        assert response.status == 400


def test_only_the_first_message_after_a_reconnect_is_flagged(cluster, client, name):
    with get(cluster.http[0], name, ACCEPT) as first:
        last_id = next(row[3:].strip() for row in first if row.startswith(b"id:"))
    with get(cluster.http[1], name, {**ACCEPT, "Last-Event-ID": last_id}) as second:
        events = (json.loads(row[5:]) for row in second if row.startswith(b"data:"))
        for missed in (True, False):
            client.topic(name).publish(b"a")
            assert next(events) == {"missed": missed, "body": "a"}


@pytest.mark.slow
def test_chromium_follows_a_topic_across_a_restart_of_the_cluster():
    def seen(what):
        return page.execute_script("return seen")[what]

    with new_cluster(3, partitions=1) as cluster, Browser() as page:
        page.get(f"{cluster.http[0]}/health")
        page.execute_script(SCRIPT)
        page.wait(lambda: seen("opens"), "stream")
        for node in range(3):
            cluster.kill(node)
        cluster.restart(0)
        page.wait(lambda: seen("errors"), "error of a node without a quorum")
        cluster.restart(1)
        cluster.restart(2)
        cluster.leader()
        with cluster.client() as client:

            def received_two():
                client.topic("news").publish(b"after")
                return seen("messages")[1:]

            page.wait(received_two, "messages")
        assert seen("errors")[0] == "Unavailable"
        assert seen("messages")[0] == {"missed": True, "body": "after"}
        assert seen("messages")[-1] == {"missed": False, "body": "after"}
