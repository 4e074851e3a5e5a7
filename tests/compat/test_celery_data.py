"""The tasks, routes, results, chords and schedules that each release left waiting still open."""

import contextlib

import pytest

from coterie.protocols.versions import CLUSTER_VERSION

from support.mixed_nodes import Nodes
from support.processes import until
from support.releases import PROGRAMS, RELEASES, Installation

pytestmark = pytest.mark.slow

CELERY_SINCE = 2
SITE = PROGRAMS / "celery_site.py"


@pytest.mark.parametrize("release", [one for one in RELEASES if RELEASES[one] >= CELERY_SINCE])
def test_a_worker_finishes_what_a_release_left_waiting(release, old_source, tmp_path):
    old = Installation(tmp_path / "old", old_source)
    new = Installation(tmp_path / "new", plugins=old_source)
    new.env["COTERIE_FINISH_UPGRADE"] = "yes"
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        url = f"{nodes.endpoints[0].replace('tcp', 'coterie')}/site"
        nodes.start(0, old)
        until(nodes.are_healthy, "the release's node", 60)
        old.run(SITE, "leave", url)
        nodes.kill(0)
        nodes.start(0, new)
        until(nodes.are_healthy, "the node", 60)
        until(lambda: nodes.cluster_versions() == {CLUSTER_VERSION}, "the upgrade", 60)
        with new.start(SITE, "work", url, stderr=None) as worker:
            try:
                new.run(SITE, "finish", url)
            finally:
                worker.kill()
