"""A memoized function returns what the plain one does, in a second process too, or refuses."""

import json

import pytest

from coterie.clients.cache.results import ResultFormat
from coterie.clients.codecs import encoder_of

from support.memoized_values import Forgetful, having
from support.processes import script
from support.releases import ROOT, finish


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 8))]
)
def test_generated_arguments_and_results(cluster, name, seed):
    def run(order):
        arguments = (list(cluster.endpoints), name, seed, order)
        source = f"from support.memoized_values import main; main{arguments}"
        with script(source, ROOT / "tests") as program:
            return map(json.loads, finish(program).splitlines())

    for order, computes in ((1, True), (-1, False)):
        plain, odd = run(order)
        assert plain["wrong"] + odd["wrong"] == []
        assert not plain["refused"] and bool(plain["computed"]) == computes


def test_a_loss_that_equality_hides_is_found():
    with pytest.raises(TypeError):
        ResultFormat(encoder_of(None)).encode([having(Forgetful(), "alice")])
