"""How an invalid name appears in its error."""

from collections.abc import Callable

import pytest

import coterie
from coterie.clients.arguments import check_key, check_name
from coterie.clients.cache.requests import check_prefix


@pytest.mark.parametrize("check", [check_name, check_key, check_prefix])
def test_only_an_overlong_name_is_shortened(check: Callable[[str], None]) -> None:
    with pytest.raises(coterie.BadName, match=r"^'k{40}'\.\.\. \(3000 characters\) is "):
        check("k" * 2999 + "\ud800")
    with pytest.raises(coterie.BadName, match=r"^'k{254}\\ud800' is "):
        check("k" * 254 + "\ud800")
