"""The peer connections of a release and of today's code, with the watchdog's limits shortened."""

import json

import pytest

from support.processes import coterie as command
from support.releases import Installation, finish

pytestmark = pytest.mark.slow

PEER = """
import asyncio, inspect, json, sys, zmq
from coterie.bus.node_sockets import NodeSockets

name, other, key_file = sys.argv[1:]
options = dict.fromkeys(["clients", "peers", "publish"], "tcp://127.0.0.1:*")
if "name" in inspect.signature(NodeSockets).parameters:
    options["name"] = name
if key_file:
    if name == "new":
        from coterie.clients.config.key_files import KeyFile
    else:
        from coterie.bus.keys import KeyFile
    options["keys"] = KeyFile(key_file)
if name == "new":
    from coterie.bus.liveness import peer_link, watchdog
    watchdog.CHECK_S, watchdog.SILENCE_S, peer_link.ACK_S = 0.01, 0.1, 0.01

async def main():
    node = NodeSockets(zmq.Context(), asyncio.get_running_loop(), lambda: None, **options)
    print(node.peers_endpoint, node.publish_endpoint, flush=True)
    node.connect_peer(other, *input().split())
    received = []
    while received.count(b"done") < 20:  # each side has then received 50 frames
        node.send_peer(other, b"done" if len(received) >= 50 else b"frame")
        await asyncio.sleep(0.01)
        received += [one[1] if name == "new" else one for one in node.receive_peers(100)]
    for _ in range(20):
        node.send_peer(other, b"done")
    print(json.dumps(node.counters), flush=True)
    await asyncio.to_thread(sys.stdin.read)
    node.close()

asyncio.run(asyncio.wait_for(main(), 60))
"""


@pytest.mark.parametrize(
    ("release", "keys"), [("b7ca848", False), ("95bde2d", False), ("95bde2d", True)]
)
def test_a_released_peer_gets_no_acknowledgements_and_need_not_send_any(old_source, keys, tmp_path):
    key_file = tmp_path / "cluster" / "n" / "node.key" if keys else ""
    if keys:
        made = command("init", "--peers", "n=127.0.0.1:7001", "--out", "cluster", cwd=tmp_path)
        assert made.returncode == 0, made.stderr
    old = Installation(tmp_path / "old", old_source).start("-c", PEER, "old", "new", key_file)
    new = Installation(tmp_path / "new").start("-c", PEER, "new", "old", key_file)
    try:
        for one, other in (old, new), (new, old):
            print(other.stdout.readline(), end="", file=one.stdin, flush=True)
        counters = [json.loads(one.stdout.readline() or finish(one)) for one in (old, new)]
        for dropped in counters:
            assert dropped.keys() <= {"send_full", "subscriptions"}
    finally:
        finish(old), finish(new)
