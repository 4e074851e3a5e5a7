"""A backlog of plain, delayed and grouped messages and dead letters, for real clusters."""

from support.processes import until

SMALL_MEMORY = {"COTERIE_QUEUE_MEMORY_BYTES": "1MiB"}
"""A node with this environment keeps only a few bodies in memory."""

KINDS = ("dead", "plain", "grouped", "delayed")
COUNT, WAIT_S = 40, 120


def bodies(kind):
    return [f"<{kind} {n}>".encode().ljust(8000, b".") for n in range(COUNT)]


def fill(client):
    dead = client.queue("dead")
    dead.put_many(bodies("dead"))
    for message in _take(dead):
        message.reject("no good")
    client.queue("plain").put_many(bodies("plain"))
    client.queue("grouped").put_many(bodies("grouped"), group="one")
    client.queue("delayed").put_many(bodies("delayed"), delay=5)


def wait_until_on_disk(*nodes):
    """Wait until each of these data directories has every kind in its body files."""

    def on_disk(node):
        try:
            stored = b"".join(path.read_bytes() for path in node.glob("bodies/*.bodies"))
        except FileNotFoundError:
            return False
        return all(f"<{kind} ".encode() in stored for kind in KINDS)

    until(lambda: all(map(on_disk, nodes)), "body files with every kind of message", WAIT_S)


def check(client):
    """Consume the backlog, which must be whole and in order."""
    letters = client.queue("dead").dead_letters()
    assert [(one.body, one.reason) for one in letters] == [(b, "no good") for b in bodies("dead")]
    for kind in KINDS[1:]:
        received = []
        for message in _take(client.queue(kind)):
            received.append(message.body)
            message.ack()
        assert received == bodies(kind), kind


def _take(queue):
    for _ in range(COUNT):
        yield queue.get(timeout=WAIT_S)
