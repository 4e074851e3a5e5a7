"""Flask-SocketIO servers that share their events through the kombu transport."""

import json
import socket
import subprocess
import sys
import uuid
from contextlib import ExitStack
from urllib.request import ProxyHandler, build_opener

import pytest

import coterie.clients.contrib.celery  # noqa: F401

from support.processes import DEADLINE_S, until

flask_socketio = pytest.importorskip("flask_socketio")
pytestmark = pytest.mark.slow

SERVER = """
import sys, flask, flask_socketio, werkzeug.serving
import coterie.clients.contrib.celery
app = flask.Flask("site")
socketio = flask_socketio.SocketIO(app, message_queue=sys.argv[1], async_mode="threading")
socketio.on_event("say", lambda text: socketio.emit("said", text))
werkzeug.serving.make_server("127.0.0.1", 0, app, True, fd=int(sys.argv[2])).serve_forever()
"""


class Browser:
    """A Socket.IO client that uses long polling."""

    def __init__(self, port):
        self.url = f"http://127.0.0.1:{port}/socket.io/?EIO=4&transport=polling"
        self.url += "&sid=" + json.loads(self.request()[1:])["sid"]
        self.request("40")
        self.request()

    def request(self, body=None):
        opener = build_opener(ProxyHandler({}))
        with opener.open(self.url, body and body.encode(), DEADLINE_S) as response:
            return response.read().decode()

    def events(self):
        return [json.loads(packet[2:]) for packet in self.request().split("\x1e")]


def test_an_event_from_a_server_or_a_task_reaches_the_browsers_of_all_servers(cluster, client):
    name = uuid.uuid4().hex
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{name}"

    def listening():
        return sum(q["consumers"] for q in client.queues() if q["name"].startswith(name))

    with ExitStack() as stack:
        browsers = []
        for _ in range(2):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            command = [sys.executable, "-P", "-c", SERVER, url, str(listener.fileno())]
            server = stack.enter_context(subprocess.Popen(command, pass_fds=[listener.fileno()]))
            stack.callback(server.kill)
            browsers.append(Browser(listener.getsockname()[1]))
        until(lambda: listening() == 2, "both servers subscribe")
        browsers[0].request('42["say","é"]')
        assert [browser.events() for browser in browsers] == [[["said", "é"]]] * 2
        task = flask_socketio.SocketIO(message_queue=url, async_mode="threading")
        task.emit("progress", {"done": 1})
        assert [browser.events() for browser in browsers] == [[["progress", {"done": 1}]]] * 2
