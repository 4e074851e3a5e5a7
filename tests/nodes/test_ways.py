"""Which addresses an operator's command may dial."""

from coterie.nodes.admin.ways import Ways
from coterie.protocols.records import Member
from coterie.protocols.session.messages import Located
from coterie.protocols.versions import CLUSTER


def located(cluster):
    members = (Member("a", 1, True, "tcp://A"), Member("b", 1, True, "tcp://B"))
    return Located(cluster, "a", "a", 1, 0, members, supported=((CLUSTER, 9),))


def test_an_address_of_another_cluster_is_dialled_again_once_that_is_the_given_one():
    ways = Ways(None, None)
    ways.on_request(["tcp://A"])
    ways.learn("tcp://A", located(1))
    assert not ways.is_foreign("tcp://A", 2) and not ways.is_foreign("tcp://B", 1)
    assert ways.is_foreign("tcp://B", 2) and not ways.can_dial("tcp://B")
    ways.learn("tcp://A", located(2))
    assert ways.can_dial("tcp://B") and ways.outdated == ["tcp://B"]
