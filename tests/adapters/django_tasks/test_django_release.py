"""The backend for `django.tasks` beside the latest release's, whose own code runs here."""

import contextlib

import pytest

from support.clusters import new_cluster
from support.processes import until
from support.releases import PREVIOUS, Installation
from support.worker_sites import with_tasks_package

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("release", [PREVIOUS])]

SETTINGS = """
APP = "coterie.clients.contrib.django_tasks"
SECRET_KEY = "test"
INSTALLED_APPS = [APP]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
TASKS = {"default": {"BACKEND": f"{APP}.CoterieBackend"}}
"""
TASKS = """
from django.tasks import task

@task
def invert(number):
    return 1 / number
"""
ENQUEUE = """
from django.db import transaction
from shop import invert
with transaction.atomic():
    print(*[invert.enqueue(number).id for number in (4, 0)])
"""
READ = """
from shop import invert
good, bad = map(invert.get_result, {ids})
print(good.return_value, good.attempts, bad.status, bad.errors[0].exception_class.__name__)
"""


class Site:
    def __init__(self, directory, cluster, *source):
        self._installation = Installation(directory, *source)
        self._installation.env["DJANGO_SETTINGS_MODULE"] = "settings"
        self._installation.env["COTERIE_ENDPOINTS"] = cluster.endpoints[0]
        (directory / "settings.py").write_text(SETTINGS)
        (directory / "shop.py").write_text(with_tasks_package(TASKS))
        self._installation.run("-m", "django", "migrate")

    def run(self, program):
        return self._installation.run("-c", f"import django; django.setup()\n{program}").split()

    @contextlib.contextmanager
    def worker(self):
        with self._installation.start("-m", "django", "coterie_worker") as process:
            try:
                yield
            finally:
                process.terminate()


def test_each_release_runs_and_reads_the_others_tasks(old_source, tmp_path):
    with new_cluster(1) as cluster, cluster.client() as client:
        old, new = Site(tmp_path / "old", cluster, old_source), Site(tmp_path / "new", cluster)
        where = "import coterie, os; print(os.path.realpath(coterie.__path__[0]))"
        assert old.run(where) == [str(old_source.resolve())]
        queue, sent = client.queue("default"), []
        for workers in (old, new):
            sent.extend([old.run(ENQUEUE), new.run(ENQUEUE)])
            with workers.worker():
                until(lambda: queue.stats()["dead"] == queue.stats()["acked"] == len(sent), "them")
        for reader in (old, new):
            output = reader.run("".join(READ.format(ids=ids) for ids in sent))
            assert output == ["0.25", "1", "FAILED", "ZeroDivisionError"] * len(sent)
