"""Host names for processes under test, without the system's resolver."""

import os

from .processes import clean_environment

RESOLVER = """
import pathlib, socket
numeric = socket.getaddrinfo
def getaddrinfo(host, port, *arguments, **options):
    record = pathlib.Path(__file__).with_name(host.partition(".")[0])
    host = record.read_text() if record.exists() else host
    return numeric(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
socket.getaddrinfo = getaddrinfo
"""


def install(directory):
    """Return a PYTHONPATH with which a name resolves to the content of the file in `directory`
    that is named after its first label."""
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(RESOLVER)
    return os.pathsep.join([str(directory), clean_environment().get("PYTHONPATH", "")])
