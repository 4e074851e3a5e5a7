"""The client supplies the limits that replicated refusals omit."""

import inspect

from coterie.clients.errors import REWORDED, error_of
from coterie.protocols.mesi.state import machine
from coterie.protocols.replica import replica


def test_reworded_refusals_match_the_nodes():
    assert f"limit of {machine.BYTES_MAX >> 30} GiB" in str(error_of(machine.FULL))
    for text, limit in [
        ("too many unfinished operations; wait for some", replica.WINDOW_MAX),
        ("too many clients at this partition; retry later", replica.CLIENTS_MAX),
    ]:
        assert text in inspect.getsource(replica) and f"limit of {limit} " in REWORDED[text]
