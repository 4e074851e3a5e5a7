"""The key of a node that is added."""

import msgspec
import pytest

from coterie.protocols.placement.addition import check_key
from coterie.protocols.placement.machine import Node
from coterie.protocols.placement.messages import AddMember

KEYS = {"a": "key of a", "b": "key of b"}


@pytest.mark.parametrize(
    ("node", "key", "refusal"),
    [
        ("c", "key of c", ""),
        ("c", "", ""),
        ("a", "", ""),
        ("a", "key of a", ""),
        ("c", "key of a", "a has that key"),
        ("a", "key of c", "a has another key"),
        ("c", "x" * 41, "40 characters"),
    ],
)
def test_a_new_node_needs_a_new_key(node, key, refusal):
    failure = check_key(AddMember(node, "", "", "", key), KEYS)
    assert refusal in failure.text if refusal else failure is None


def test_a_row_without_a_key_has_the_fields_of_earlier_releases():
    plain = Node("a", "member", "c", "p", "s", 3)
    assert plain.to_row() == ("a", "member", "c", "p", "s", 3)
    keyed = msgspec.structs.replace(plain, key="key")
    assert msgspec.convert(keyed.to_row(), Node) == keyed
