"""A client builds each decoder at its first frame, while the application's threads run."""

import subprocess
import sys

FORK_DURING_BUILD = """
import os, sys, threading
import msgspec
from coterie.bus.codec import ResponseFrame
from coterie.bus.frame import Kind, pack, plugin_code
from coterie.clients.runtime.wire_codec import codec_for
from coterie.protocols.queue.messages import Declared, QueueSettings

response = ResponseFrame(1, [1], [Declared(QueueSettings(), False, True)])
frame = pack(Kind.RESPONSE, plugin_code("queue"), 1) + msgspec.msgpack.encode(response)
codec, exits = codec_for([]), []

def decode_in_child():
    if not (pid := os.fork()):
        os._exit(codec.decode(frame, 1, [Kind.RESPONSE])[2] != response)
    exits.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

def on_call(called, event, _):
    if event == "call" and called.f_code.co_name == "get_class_annotations" and len(exits) < 10:
        thread = threading.Thread(target=decode_in_child)
        thread.start()
        thread.join()

sys.setprofile(on_call)
codec.decode(frame, 1, [Kind.RESPONSE])
print(set(exits))
"""


def test_a_half_built_decoder_does_not_crash_another_thread_or_a_fork():
    """Before 0.23, msgspec shares a type's description before it has filled that in."""
    result = subprocess.run(
        [sys.executable, "-P", "-c", FORK_DURING_BUILD], capture_output=True, text=True, timeout=120
    )
    assert result.stdout == "{0}\n", result.stderr
