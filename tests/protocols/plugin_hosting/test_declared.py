"""What a message's declared functions return cannot upset the node's accounting."""

import pytest

from coterie.protocols.common.load import cost_of, is_urgent, value_bytes
from coterie.protocols.plugin import Operation
from coterie.protocols.plugin_hosting.declared import guard_declarations
from coterie.protocols.plugin_hosting.round_trip import MESSAGE_BYTES_MAX
from coterie.protocols.traits import declare


class Exiting:
    def __bool__(self):
        raise SystemExit


def message(**traits):
    @declare(**traits)
    class Declared(Operation, frozen=True, tag=0):
        pass

    guard_declarations("declared", [Declared])
    return Declared()


@pytest.mark.parametrize(
    ("returned", "size"),
    [(40, 40), (40.5, 40), (-1, 0), (1j, 0), (float("nan"), 0), (2**99, MESSAGE_BYTES_MAX)],
)
def test_a_declared_size_is_a_bounded_integer(returned, size):
    one = message(items=lambda _: returned, value_bytes=lambda _: returned)
    assert value_bytes([one]) == size and cost_of([one], 0) == 1 + size // 4


def test_a_declared_condition_is_evaluated_under_the_guard():
    assert not is_urgent(message(urgent=lambda _: Exiting()))


def test_an_overwrite_cannot_have_an_undo():
    with pytest.raises(TypeError, match="both overwrites and undo"):
        message(overwrites=lambda _: ("name", "key"), undo=lambda operation, _: operation)
