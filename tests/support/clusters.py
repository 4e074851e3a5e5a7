"""The factory of the tests' clusters."""

from __future__ import annotations

import coterie

from support.healing import settle_leaders

TIMING = ("COTERIE_ELECTION_TIMEOUT", "COTERIE_HEARTBEAT", "COTERIE_PEER_GRACE")


class SettledCluster(coterie.LocalCluster):
    def start(self) -> None:
        super().start()
        try:
            settle_leaders(self)
        except BaseException:
            self.close()
            raise


def new_cluster(nodes: int = 3, **options) -> coterie.LocalCluster:
    """A `LocalCluster` with the timing that users get. It takes the same options.

    It starts with each partition at its preferred leader, so that no leadership moves back in the
    middle of a test. A cluster on a given `data_dir` starts as it is, since it may be damaged.
    """
    changed = [name for name in TIMING if name in (options.get("env") or {})]
    assert not changed, f"{changed} would hide faults that users see at the default timing"
    kind = SettledCluster if nodes > 1 and "data_dir" not in options else coterie.LocalCluster
    return kind(nodes, **options)
