"""During a deploy, a task's arguments travel between processes of two releases."""

import pytest

from support.releases import PREVIOUS, Installation

DUMP = """
import coterie, pickle, sys
with coterie.Client(sys.argv[1].split(",")) as client:
    client.cache("pickled")["key"] = b"value"
    parts = client, client.cache("pickled"), client.queue("pickled"), client.lock("pickled")
    print(pickle.dumps((*parts, coterie.Full("no room"))).hex())
"""

LOAD = """
import pickle, sys
client, cache, queue, lock, error = pickle.loads(bytes.fromhex(sys.argv[1]))
with client, lock:
    print(cache["key"], queue.qsize(), error)
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", [PREVIOUS])
def test_each_release_loads_the_others_pickles(cluster, tmp_path, old_source):
    old, new = Installation(tmp_path / "old", old_source), Installation(tmp_path / "new")
    for writer, reader in (old, new), (new, old):
        pickled = writer.run("-c", DUMP, ",".join(cluster.endpoints))
        assert reader.run("-c", LOAD, pickled.strip()).strip() == "b'value' 0 no room"
