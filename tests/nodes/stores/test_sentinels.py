"""Which primary a node believes."""

import pytest

from coterie.nodes.stores.sentinels import Primary, choose_primary

OLD, NEW = Primary(1, "z"), Primary(2, "a")


@pytest.mark.parametrize(
    ("known", "named", "complete", "chosen"),
    [
        pytest.param(OLD, [OLD, NEW], False, NEW, id="the highest epoch wins"),
        pytest.param(NEW, [OLD], False, NEW, id="a cut-off sentinel is ignored"),
        pytest.param(Primary(2), [OLD], False, Primary(2), id="a recorded epoch is awaited"),
        pytest.param(Primary(2), [NEW], False, NEW, id="a recorded epoch is found"),
        pytest.param(NEW, [NEW, Primary(2, "z")], True, NEW, id="a tie changes nothing"),
        pytest.param(NEW, [OLD], True, OLD, id="all sentinels were reset"),
    ],
)
def test_the_primary_is_chosen_from_the_sentinels_responses(known, named, complete, chosen):
    assert choose_primary(known, named, complete) == chosen
