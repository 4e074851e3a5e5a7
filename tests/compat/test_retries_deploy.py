"""A job keeps its count of attempts while the workers of two releases take turns with it."""

import sys

import pytest

from support.processes import until
from support.releases import PREVIOUS, Installation, export_release
from support.worker_jobs import RETRIES
from support.worker_sites import framework_of, sites

pytestmark = pytest.mark.slow

COPIES = {"dramatiq": "dramatiq.retries", "taskiq": "taskiq.retries", "django": "tasks.retries"}


@pytest.mark.parametrize("name", COPIES)
def test_old_and_new_workers_share_a_jobs_retries(name, cluster, client, tmp_path, monkeypatch):
    (source := tmp_path / "source").mkdir()
    assert export_release(source, PREVIOUS)
    old = Installation(tmp_path / "old", source)
    with sites(framework_of(name), tmp_path) as site_on:
        site = site_on(cluster, "lease=30", retry_delay_s=600, processes=1)
        copies = client.cache(f"{site.namespace}.{COPIES[name]}")
        site.app.send("fail")
        for attempt in range(1, RETRIES + 2):
            with monkeypatch.context() as patch:
                if attempt % 2:
                    patch.setattr(sys, "path", [str(old.directory), *sys.path])
                with site.worker():
                    site.until(failed=attempt)
                    # A new worker then deletes the copy that the old one has left.
                    until(lambda is_old=attempt % 2: is_old or not copies.size(), "no copy")
            assert site.queue.stats()["dead"] == (attempt > RETRIES)
            site.queue.reschedule([one.id for one in site.queue.delayed()], delay=0)
        assert len(site.lines("tries")) == 1 + RETRIES
