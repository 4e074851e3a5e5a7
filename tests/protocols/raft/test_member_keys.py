"""Which keys a node admits, while members come and go. The wire drops what sockets would refuse."""

import msgspec
import pytest

from coterie.protocols.raft.messages import Introduce, Introduced, ListedKeys
from coterie.protocols.records import Member

from support.raft_harness import PLUGINS, Disk, RaftCluster


class KeyedCluster(RaftCluster):
    """The nodes in `keyed` have the key "key of NAME"."""

    def __init__(self, keyed=("n1", "n2", "n3")):
        self.keyed, self.lent = set(keyed), {}
        super().__init__(bootstrapped=False)
        self.lost = lambda packet: False
        self.cut = lambda packet: self.lost(packet) or not self.admits(packet.to, packet.sender)
        self.advance(2.0)

    def boot(self, name, client_endpoint=""):
        return super().boot(name, key=self.key(name))

    def key(self, name):
        return f"key of {name}" if name in self.keyed else ""

    def admits(self, to, sender):
        trusted = self.nodes[to].keys.trusted if to in self.nodes else None
        tried = self.key(sender), self.lent.get(sender, ""), ""
        return not trusted or any(trusted.may_act_as(key, sender) for key in tried)

    def give_key(self, name):
        self.keyed.add(name)
        self.nodes[name].use_key(self.key(name))
        self.advance(1.0)

    def change(self, members, keys=None):
        (leader,) = self.leaders()
        assert self.nodes[leader].hosted.reconfigure(0, members, keys) is None
        self.flush(leader)
        self.advance(3.0)

    def members(self):
        (leader,) = self.leaders()
        return list(self.group(leader).members.values())

    def add(self, name, with_key=True):
        self.keyed.add(name)
        self.names.append(name)
        self.configured.append(Member(name, 0, True))
        self.incarnations[name], self.disks[name] = 100 + len(self.names), Disk()
        self.boot(name)
        keys = {name: self.key(name)} if with_key else None
        self.change([*self.members(), Member(name, 0, False)], keys)

    def lead(self, name):
        (leader,) = self.leaders()
        assert leader == name or self.nodes[leader].transfer_leadership(0, name)
        self.flush(leader)
        self.advance(1.0)
        assert self.leaders() == [name]

    def admitted(self, name):
        """The nodes whose keys it admits, and "shared" for the cluster key."""
        trusted = self.nodes[name].keys.trusted
        return {*trusted.names.values(), *["shared"] * trusted.shared}


FIRST = {"n1", "n2", "n3"}


def test_a_new_cluster_lists_the_keys_in_its_first_entry():
    cluster = KeyedCluster()
    for name in FIRST:
        assert cluster.admitted(name) == FIRST
        assert [one.at for one in cluster.group(name).configurations] == [1]


def test_a_key_stands_for_one_node():
    cluster = KeyedCluster()
    trusted = cluster.nodes["n1"].keys.trusted
    assert [name for name in FIRST if trusted.may_act_as("key of n2", name)] == ["n2"]
    assert not any(trusted.may_act_as("", name) for name in (*FIRST, "n4"))
    cluster.hand("n2", "n1", cluster.nodes["n3"].bootstrap.introduction())
    assert not cluster.on_wire(kind=Introduced)


def test_the_cluster_key_is_valid_until_the_last_member_has_its_own():
    cluster = KeyedCluster(keyed=())
    cluster.lead("n2")
    for name in "n1", "n2":
        cluster.give_key(name)
    trusted = cluster.nodes["n1"].keys.trusted
    assert [name for name in FIRST if trusted.may_act_as("", name)] == ["n3"]
    cluster.give_key("n3")
    assert [cluster.admitted(name) for name in FIRST] == [FIRST] * 3


def test_an_announcement_from_an_earlier_disk_changes_no_key():
    cluster = KeyedCluster()
    cluster.lead("n1")
    introduction = cluster.nodes["n2"].bootstrap.introduction()
    earlier = msgspec.structs.replace(introduction.member, incarnation=7)
    cluster.hand("n2", "n1", msgspec.structs.replace(introduction, member=earlier, key="other"))
    assert "other" not in cluster.nodes["n1"].keys.trusted.names


def test_a_removed_key_stays_out_after_a_restart_without_a_leader():
    cluster = KeyedCluster()
    cluster.lead("n1")
    cluster.change(cluster.members()[:2])
    assert cluster.nodes["n3"].keys.was_listed()
    for name in FIRST:
        cluster.crash(name)
    for name in "n1", "n2":
        cluster.boot(name)
        assert cluster.admitted(name) == {"n1", "n2"}


def test_a_key_is_valid_until_its_removal_has_committed():
    cluster = KeyedCluster()
    cluster.lead("n1")
    cluster.lost = lambda packet: True
    assert cluster.nodes["n1"].reconfigure(0, cluster.members()[:2]) is None
    cluster.flush("n1")
    assert cluster.admitted("n1") == FIRST


def test_a_node_that_was_down_learns_of_a_new_leader_from_an_old_member():
    cluster = KeyedCluster()
    cluster.lead("n1")
    cluster.crash("n3")
    cluster.add("n4")
    cluster.lead("n4")
    cluster.boot("n3")
    assert cluster.admitted("n3") == FIRST
    cluster.advance(3.0)
    assert cluster.nodes["n3"].leader(0)[0] == "n4"


def test_a_node_that_outlived_all_members_it_knew_admits_no_stranger_and_returns_empty():
    cluster = KeyedCluster()
    cluster.lead("n2")
    cluster.crash("n1")
    for name in "n4", "n5":
        cluster.add(name)
    cluster.lead("n4")
    for name in "n2", "n3":
        cluster.change([member for member in cluster.members() if member.node != name])
        cluster.crash(name)
    cluster.boot("n1")
    cluster.advance(3.0)
    assert cluster.admitted("n1") == FIRST and cluster.nodes["n1"].leader(0)[0] is None
    cluster.wipe("n1", 999)
    cluster.advance(5.0)
    assert cluster.admitted("n1") == {"n1", "n4", "n5"}


def test_an_empty_node_is_refilled_although_all_other_first_members_are_gone():
    cluster = KeyedCluster()
    for name in "n4", "n5":
        cluster.add(name)
    cluster.lead("n4")
    for name in "n2", "n3":
        cluster.change([member for member in cluster.members() if member.node != name])
        cluster.crash(name)
    cluster.wipe("n1", 999)
    assert not cluster.admitted("n1") and not cluster.nodes["n1"].keys.was_listed()
    cluster.advance(5.0)
    assert cluster.admitted("n1") == {"n1", "n4", "n5"}
    assert cluster.group("n1").members["n1"] == Member("n1", 999, True)


def test_a_node_that_is_added_without_a_key_needs_a_members():
    cluster = KeyedCluster()
    cluster.add("n4", with_key=False)
    assert [cluster.admitted(name) for name in FIRST] == [FIRST] * 3
    trusted = cluster.nodes["n1"].keys.trusted
    assert not any(trusted.may_act_as(key, "n4") for key in ("", "key of n4"))
    assert not trusted.may_act_as("key of n2", "n3")
    cluster.lent["n4"] = "key of n2"
    cluster.advance(3.0)
    assert [cluster.admitted(name) for name in cluster.names] == [{*FIRST, "n4"}] * 4
    assert not cluster.nodes["n1"].keys.trusted.may_act_as("key of n2", "n4")


def test_a_node_is_added_with_the_cluster_key_while_members_share_it():
    cluster = KeyedCluster(keyed=("n1",))
    cluster.add("n4", with_key=False)
    assert cluster.admitted("n2") == {"n1", "n4", "shared"}


def test_a_borrowed_key_does_what_the_cluster_key_would():
    """A node that got through with it never tries the cluster key."""
    cluster = KeyedCluster(keyed=("n1",))
    assert cluster.nodes["n1"].keys.trusted.may_act_as("key of n1", "n2")
    assert cluster.wipe("n1", 999).keys.trusted.may_act_as("key of n1", "n2")


@pytest.mark.parametrize("has_cluster", [False, True])
def test_a_node_without_a_list_believes_only_a_response_to_itself(has_cluster):
    cluster = KeyedCluster()
    cluster.lead("n2")
    cluster.lost = lambda packet: "n1" in (packet.sender, packet.to)
    cluster.crash("n1")
    cluster.incarnations["n1"] = 999  # With its disk, it restarts early in a refill.
    raft = cluster.boot("n1") if has_cluster else cluster.wipe("n1", 999)
    ours, member = cluster.nodes["n2"].cluster, Member("n3", 103, True)
    stale = ListedKeys(1_000, (("n3", "removed key"),), complete=True)
    cluster.hand("n3", "n1", Introduce(ours, member, PLUGINS, keys=stale))
    cluster.hand("n3", "n1", Introduced(ours, member, raft.supported, requester=101, keys=stale))
    assert bool(raft.cluster) == has_cluster and not cluster.admitted("n1")
    assert raft.is_stranger("n3", 103)
    cluster.lost = lambda packet: False
    cluster.advance(3.0)
    assert cluster.admitted("n1") == FIRST and not raft.is_stranger("n3", 103)


def test_an_empty_node_learns_that_its_cluster_lists_no_keys():
    cluster = KeyedCluster(keyed=())
    cluster.wipe("n1", 999)
    cluster.advance(5.0)
    assert cluster.group("n1").members["n1"] == Member("n1", 999, True)
