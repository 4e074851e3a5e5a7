"""A wait that times out points to the holder only if the cluster has responded."""

import pytest

import coterie

from support.clusters import new_cluster


def wait_for_lock(client, name):
    with client.lock(name, timeout=0.2):
        pass


def wait_in_transaction(client, name):
    with client.transaction() as transaction:
        transaction.lock(name, timeout=0.2)


@pytest.mark.parametrize("wait", [wait_for_lock, wait_in_transaction])
def test_a_held_lock_points_to_its_holder(client, other, name, wait):
    with other.lock(name), pytest.raises(coterie.Timeout, match="shows its holder"):
        wait(client, name)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_silent_nodes_are_named_though_a_leader_was_known(fault):
    with new_cluster(1) as cluster, cluster.client(timeout=1) as client:
        with client.lock("a"):  # A process's first call also loads the codec.
            pass
        getattr(cluster, fault)(0)
        with pytest.raises(
            coterie.Timeout, match=r"no (node|leader) responds; could not reach tcp:.*; try"
        ):
            wait_for_lock(client, "a")
        with pytest.raises(coterie.Timeout, match="no node responds"):
            client.election("e").campaign(b"", timeout=1)
        with pytest.raises(coterie.Timeout, match="no node responds"):
            wait_for_lock(client, "a")
