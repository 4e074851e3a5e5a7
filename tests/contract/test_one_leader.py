"""One node of a local cluster can lead everything."""

import pytest

import coterie


@pytest.mark.slow
def test_the_first_node_leads_and_the_others_stand_in_for_it():
    with coterie.LocalCluster(partitions=3, one_leader=True) as cluster, cluster.client() as client:
        while any(map(cluster.leader, range(4))):  # The test's timeout bounds this.
            pass
        prices = client.cache("prices", near=10)
        prices["apple"] = b"1.10"
        cluster.kill(0)
        assert cluster.leader() != 0 and prices["apple"] == b"1.10"
