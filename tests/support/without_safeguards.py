"""A pytest plugin that runs each scripted case once without each safeguard that names it."""

import pytest

from support.safeguards import SAFEGUARDS


def pytest_generate_tests(metafunc):
    test = metafunc.definition.nodeid.removeprefix("tests/")
    names = [name for name, safeguard in SAFEGUARDS.items() if safeguard.test == test]
    metafunc.parametrize("removed_safeguard", names, indirect=True)


@pytest.fixture(autouse=True)
def removed_safeguard(request, monkeypatch):
    request.node.user_properties.append(("without", request.param))
    SAFEGUARDS[request.param].remove(monkeypatch)
