"""`coterie node --join`: adds a new node to a running cluster before it starts.

The peer list is saved beside the node's data so that it can restart while the others are down. A
node that has been a member is never added again, because it may have been removed on purpose.
"""

from __future__ import annotations

import json
from pathlib import Path

from ..admin.administration import Administration
from ..config.addresses import own_address, parse_address, peer_address
from ..files import replace_file
from ..identity import FILE as IDENTITY

PEERS_FILE = "peers"


def saved_peers(directory: Path) -> str | None:
    """The `--peers` value saved by a node that has joined; None if it has not."""
    try:
        content = json.loads((directory / IDENTITY).read_text(encoding="utf-8"))
        if int(content["cluster"], 16):
            return (directory / PEERS_FILE).read_text(encoding="utf-8") or None
    except (OSError, ValueError, KeyError, TypeError):
        pass  # node start-up reports unreadable files
    return None


def rebound(peers: str, name: str, bind: str | None, advertise: str | None) -> str:
    """The saved `peers`, with this node where it would join now, if its settings say where."""
    if not (bind or advertise):
        return peers
    try:
        own = f"{name}={own_address(bind, advertise)}"
    except ValueError:  # A wildcard; or a mistake, which the configuration reports.
        return peers
    return ",".join(own if peer.startswith(f"{name}=") else peer for peer in peers.split(","))


def join_cluster(
    cluster: Administration, name: str, address: str, key: str, directory: Path
) -> str:
    """Add a node, then save and return its `--peers` value.

    `address` is its HOST:PORT[:PEERS[:PUB]], and `key` its public key, if any. Raises the errors
    of `Administration`, ValueError for an invalid address, and OSError.
    """
    own = parse_address(address)
    cluster.add(name, *own, key)
    members = {
        row.node: (row.client_endpoint, row.peer_endpoint, row.publish_endpoint)
        for row in cluster.members()
    }
    members[name] = own
    peers = ",".join(f"{node}={peer_address(*where)}" for node, where in sorted(members.items()))
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(directory / PEERS_FILE, peers)
    return peers
