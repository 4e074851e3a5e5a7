"""Small messages that wait in libzmq take no more memory than their size."""

import subprocess
import sys

import pytest

PROGRAM = """
import zmq
from coterie.bus.zeromq.options import copy_small_messages
from coterie.nodes.system import resident_bytes

context = zmq.Context()
copy_small_messages(context)
router, dealer = context.socket(zmq.ROUTER), context.socket(zmq.DEALER)
dealer.connect(f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}")
kept = []
for number in range(2_100):
    if number == 100:
        before = resident_bytes()
    dealer.send(bytes(100))
    kept.append(router.recv_multipart(copy=False))
print((resident_bytes() - before) // 2_000)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_small_message_does_not_pin_a_read_buffer():
    ran = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True)
    assert int(ran.stdout) < 3_000
