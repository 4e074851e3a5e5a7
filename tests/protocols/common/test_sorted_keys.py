"""Keys in order, whatever is added and removed."""

from __future__ import annotations

import random

import pytest

from coterie.protocols.common import sorted_keys
from coterie.protocols.common.sorted_keys import SortedKeys


def test_sorted_keys_match_a_sorted_list(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_keys, "CHUNK", 4)
    source = random.Random(1)
    keys: SortedKeys[str] = SortedKeys()
    model: set[str] = set()
    for _ in range(3_000):
        key = f"{source.randrange(60):x}"
        if key in model:
            keys.remove(key)
            model.remove(key)
        else:
            keys.add(key)
            model.add(key)
        requested = f"{source.randrange(60):x}"
        behind = sorted(one for one in model if one > requested)
        assert list(keys.after(requested)) == behind
        assert keys.first_from(requested) == min(
            (one for one in model if one >= requested), default=None
        )
        assert list(keys) == sorted(model) == list(keys.after("")) and len(keys) == len(model)
        assert not model or keys.first == min(model)
    while keys.clear_step():
        assert keys
    assert not keys
