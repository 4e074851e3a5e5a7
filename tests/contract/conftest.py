"""Helpers as fixtures, because these tests import none that uses private names."""

import pytest

from support import ports, processes


@pytest.fixture
def free_ports():
    return ports.find_free


@pytest.fixture
def until():
    return processes.until
