"""Old and new clients share and invalidate memoized results, so their keys must agree."""

import pytest

from support.releases import ROOT, Installation, export_release

PROGRAM = f"""
import sys
sys.path.append({str(ROOT / "tests")!r})
from support.memoized_values import print_keys
print_keys(range(10))
"""


@pytest.mark.slow
def test_keys_that_were_right_stay_the_same(tmp_path):
    (source := tmp_path / "source").mkdir()
    if not export_release(source, "cb93b509"):
        pytest.skip("needs the git history")
    old, new = Installation(tmp_path / "old", source), Installation(tmp_path / "new")
    keys = new.run("-c", PROGRAM).splitlines()
    assert len(keys) > 500 and keys == old.run("-c", PROGRAM).splitlines()
