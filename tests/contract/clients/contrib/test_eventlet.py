"""eventlet is refused by name."""

import subprocess
import sys

import pytest

PATCH, IMPORT = "import eventlet; eventlet.monkey_patch()", "from coterie import Client"


@pytest.mark.parametrize("steps", [(PATCH, IMPORT), (IMPORT, PATCH)], ids=["before", "after"])
def test_a_client_says_that_eventlet_is_not_supported(steps):
    source = "\n".join([*steps, "Client('tcp://127.0.0.1:1').cache('c').get('k')"])
    run = subprocess.run([sys.executable, "-P", "-c", source], capture_output=True, timeout=60)
    assert b"RuntimeError: coterie does not run under eventlet; use gevent" in run.stderr
