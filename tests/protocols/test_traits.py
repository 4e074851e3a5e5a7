"""What a message declares about itself."""

import pytest

from coterie.protocols.common.load import cost_of, is_renewal, is_urgent, value_bytes
from coterie.protocols.plugin import Operation
from coterie.protocols.traits import declare, key_of, label_of, writes


def declared(**traits):
    @declare(**traits)
    class Add(Operation, frozen=True, tag=0):
        key: str = "k"
        items: int = 8
        urgent: bool = False

    return Add


def test_traits_take_no_names_from_the_fields():
    kind = declared(
        key="key", items=lambda add: add.items, urgent=lambda add: add.urgent, label="A"
    )
    assert (key_of(kind()), cost_of([kind()], 0), label_of(kind)) == ("k", 3, "A")
    assert is_urgent(kind(urgent=True)) and not is_urgent(kind())


def test_fields_and_base_classes_declare_nothing():
    class Child(declared(key="key", urgent=True, label="A"), frozen=True, tag=1):
        pass

    child = Child(urgent=True)
    assert (key_of(child), cost_of([child], 0), label_of(Child)) == (None, 1, "Child")
    assert not is_urgent(child)


@pytest.mark.parametrize(
    "traits",
    [{"key": "typo"}, {"permission": writes("typo")}, {"permission": "write"}, {"items": 3}],
)
def test_a_wrong_declaration_is_refused(traits):
    with pytest.raises(TypeError):
        declared(**traits)


@pytest.mark.parametrize("bug", [lambda add: add.typo, lambda add: None])
def test_a_broken_measure_counts_as_undeclared(bug):
    add = declared(items=bug, urgent=bug, renewal=bug, value_bytes=bug)()
    assert (cost_of([add], 0), value_bytes([add])) == (1, 0)
    assert not is_urgent(add) and not is_renewal(add)
