"""A running cluster is saved, and another one begins with what it held."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli
from coterie.nodes.admin.administration import Administration
from coterie.nodes.storage.verify import verify_backup

from support.ports import free_base

pytestmark = pytest.mark.slow


def test_rotation_deletes_only_this_clusters_oldest_backups_and_reports_the_time(
    cluster: coterie.LocalCluster, tmp_path: Path
) -> None:
    def rotate(endpoint: str) -> int:
        arguments = ["snapshot", "rotate", str(tmp_path), "--keep", "3", "--endpoints", endpoint]
        return CliRunner().invoke(cli, arguments).exit_code

    def reported() -> int:
        with Administration(cluster.endpoints) as administration:
            reports = administration.described().values()
        return max(report["placement"]["backup_timestamp_seconds"] for report in reports)

    def names() -> set[str]:
        return {path.name for path in tmp_path.iterdir()}

    with Administration(cluster.endpoints) as administration:
        (cluster_id,) = administration.clusters()
    # The last two are from a clock that was ahead.
    ours = [f"{year}0101T030000Z-{cluster_id:016x}.backup" for year in (2001, 2002, 2998, 2999)]
    others = {f"20000101T030000Z-{1:016x}.backup", "before-upgrade.backup"}
    for name in (*ours, *others, "..rotating.killed"):
        (tmp_path / name).touch()
    assert rotate(f"127.0.0.1:{free_base(1)}") == 69
    assert (names(), reported()) == ({*ours, *others}, 0)

    began = int(time.time())
    assert rotate(cluster.endpoints[0]) == 0
    (new,) = names() - {*ours, *others}
    assert names() == {new, *ours[2:], *others}
    assert verify_backup(tmp_path / new).configuration.cluster == cluster_id
    assert began <= reported() <= time.time()
