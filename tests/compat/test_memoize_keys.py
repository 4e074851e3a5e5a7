"""Old and new clients share and invalidate memoized results, so their keys must agree."""

import pytest

from support.releases import PREVIOUS, ROOT, Installation

PROGRAM = f"""
import sys
sys.path.append({str(ROOT / "tests")!r})
from support.memoized_values import print_keys
print_keys(range(10))
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", [PREVIOUS])
def test_keys_that_were_right_stay_the_same(old_source, tmp_path):
    old, new = Installation(tmp_path / "old", old_source), Installation(tmp_path / "new")
    keys = new.run("-c", PROGRAM).splitlines()
    assert len(keys) > 500 and keys == old.run("-c", PROGRAM).splitlines()
