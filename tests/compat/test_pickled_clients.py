"""During a deploy, a task's arguments travel between processes of two releases."""

import pickle

import pytest

from support.releases import PREVIOUS, Installation

DUMP = """
import coterie, pickle, sys
with coterie.Client(sys.argv[1].split(",")) as client:
    client.cache("pickled")["key"] = b"value"
    queue = client.queue(sys.argv[2], max_deliveries=1)
    parts = client, client.cache("pickled"), queue, client.lock("pickled")
    print(pickle.dumps((*parts, coterie.Full("no room"))).hex())
"""

LOAD = """
import pickle, sys
client, cache, queue, lock, error = pickle.loads(bytes.fromhex(sys.argv[1]))
with client, lock:
    queue.put(b"job")
    print(cache["key"], queue.stats()["settings"]["max_deliveries"], error)
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", [PREVIOUS])
def test_each_release_loads_the_others_pickles(cluster, tmp_path, old_source):
    old, new = Installation(tmp_path / "old", old_source), Installation(tmp_path / "new")
    for queue, writer, reader in ("pickled-by-old", old, new), ("pickled-by-new", new, old):
        pickled = writer.run("-c", DUMP, ",".join(cluster.endpoints), queue)
        assert reader.run("-c", LOAD, pickled.strip()).strip() == "b'value' 1 no room"


def test_a_pickled_queue_keeps_the_settings_that_were_passed(client, name):
    queue = client.queue(name, max_deliveries=1, codec="json")
    copy = pickle.loads(pickle.dumps(queue))  # noqa: S301
    copy.put([1])
    assert copy.stats()["settings"]["max_deliveries"] == 1 and copy.stats()["configured"] == []
    assert copy.get(timeout=30).body == [1]


def test_a_pickled_queue_keeps_its_limits(client, name):
    copy = pickle.loads(pickle.dumps(client.queue(name, group_concurrency=2)))  # noqa: S301
    copy.put(b"job")
    assert copy.stats()["settings"]["group_concurrency"] == 2


def test_a_pickled_queue_keeps_a_librarys_defaults_as_defaults(client, name):
    client.queue(name, visibility=5).put(b"job")
    queue = client.queue(name, defaults={"visibility": 10, "max_deliveries": 1})
    copy = pickle.loads(pickle.dumps(queue))  # noqa: S301
    copy.put(b"job")
    settings = copy.stats()["settings"]
    assert (settings["visibility"], settings["max_deliveries"]) == (5, 1)
