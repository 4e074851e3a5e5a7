"""The runbook's return to a plugin's old code, on real nodes."""

from contextlib import suppress

import pytest

import coterie

from support import processes
from support.clusters import new_cluster
from support.examples import imported, install


@pytest.mark.slow
def test_both_versions_keep_what_they_acknowledged(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(install("sortedset", "SortedSets", tmp_path))
    source = tmp_path / "coterie_sortedset.py"
    old = source.read_text()

    def roll_out(code):
        source.write_text(code)
        for node in range(5):
            cluster.restart(node)
            wait = ("member", "wait", "--endpoints", ",".join(cluster.endpoints))
            processes.coterie(*wait, "--ignore-plugin-faults", cwd=tmp_path).check_returncode()

    with (
        imported("sortedset") as sets,
        new_cluster(5, partitions=5, env={"PYTHONPATH": str(tmp_path)}) as cluster,
        cluster.client() as client,
    ):
        scores = {"a": client.call("sortedset", sets.Add("a", "m", 8.0)).score}
        roll_out(old.replace("Row(name, score,", "Row(name, min(score, 5.0),"))
        for name in "bcdefghijk":
            with suppress(coterie.Indeterminate):  # The nodes that hold "a" refuse the edit.
                scores[name] = client.call("sortedset", sets.Add(name, "m", 8.0)).score
        assert set(scores.values()) == {8, 5}
        roll_out(old)
        for name, score in scores.items():
            assert client.call("sortedset", sets.Rank(name, "m")).score == score
