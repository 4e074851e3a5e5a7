"""Two files that keep a node from serving a second cluster after a restart.

The *bootstrap file* is the operator's request for a new cluster, and is used up by the first one.
The *stop file* marks a data directory whose cluster turned out to be a second one. Without it, a
supervisor would restart the node, which would then grant locks until the next claim.
"""

from __future__ import annotations

import os
from pathlib import Path

from ...protocols.raft.joining.bootstrap import SECOND_CLUSTER
from ..files import sync_directory
from ..monitoring import logs

STOP_FILE = "second-cluster"


class SecondCluster(Exception):
    """The data directory has a stop file."""


def delete_request(file: Path | None) -> None:
    """Call it once the node has a cluster. `coterie status` reports a file that remains."""
    if file is not None and os.path.exists(file):
        try:
            file = file.resolve()  # the systemd unit leaves a link in a read-only directory
            file.unlink()
            sync_directory(file.parent)
        except OSError as error:
            logs.log(logs.warning, "bootstrap file kept", reason=f"{error}; delete it yourself")


def mark_stopped(directory: Path) -> None:
    try:
        (directory / STOP_FILE).touch()
        sync_directory(directory)
    except OSError as error:
        logs.log(logs.error, "stop not recorded", reason=f"{error}; do not restart this node")


def refuse_if_stopped(directory: Path) -> None:
    if os.path.exists(directory / STOP_FILE):
        raise SecondCluster(
            f"{SECOND_CLUSTER.text}. To keep this node's cluster instead, stop the other one or"
            f" remove this node from it, and delete {directory / STOP_FILE}"
        )
