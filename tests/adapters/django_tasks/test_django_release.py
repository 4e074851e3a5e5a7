"""The backend for `django.tasks` beside the latest release's, whose own code runs here."""

import contextlib

import pytest

from support.clusters import new_cluster
from support.django_programs import runner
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


def test_each_release_runs_the_others_tasks_and_this_one_reads_all_results(old_source, tmp_path):
    with new_cluster(1) as cluster, cluster.client() as client:
        old, new = Site(tmp_path / "old", cluster, old_source), Site(tmp_path / "new", cluster)
        where = "import coterie, os; print(os.path.realpath(coterie.__path__[0]))"
        assert old.run(where) == [str(old_source.resolve())]
        queue, sent = client.queue("default"), []
        for workers in (old, new):
            sent.extend([old.run(ENQUEUE), new.run(ENQUEUE)])
            with workers.worker():
                until(lambda: queue.stats()["dead"] == queue.stats()["acked"] == len(sent), "them")
        output = new.run("".join(READ.format(ids=ids) for ids in sent))
        assert output == ["0.25", "1", "FAILED", "ZeroDivisionError"] * len(sent)


@pytest.fixture
def run(old_source, tmp_path):
    """Runs a program with either release, on one database."""
    old = Installation(tmp_path / "old", old_source).env
    with new_cluster(1) as cluster:
        run = runner(cluster, tmp_path)
        yield lambda program, is_old=False, **others: run(
            program, **others, **old if is_old else {}
        )


def test_the_rows_of_both_releases_share_a_table(run):
    leaves_rows = """
        with without_callbacks(), atomic():
            for label in ("sent", "cancelled", "moved", "replaced"):
                note.using(key=label + "{0}", if_exists="replace").enqueue(label + "{0}")
            note.enqueue("plain{0}")
    """
    run("migrate()", is_old=True)
    run(leaves_rows.format(1), is_old=True)
    run("""
        with atomic(), pytest.raises(api.InvalidTaskBackend, match="manage.py migrate"):
            note.enqueue("early")
        migrate()
    """)
    run(leaves_rows.format(2), is_old=True)
    run("""
        found = {Record.decode(bytes(one.body)).args[0]: one.task_id for one in rows()}
        for number in "12":
            assert note.get_result(found["sent" + number]).status == "READY"
            assert backend.cancel(found["cancelled" + number])
            assert backend.reschedule(found["moved" + number], in_days(2))
            note.using(key="replaced" + number, if_exists="replace").enqueue("newer" + number)
        call_command("coterie_worker", "--batch")
        assert sorted(runs) == ["newer1", "newer2", "plain1", "plain2", "sent1", "sent2"]
        assert waiting() == {"moved1": 2, "moved2": 2} and not rows()
        with without_callbacks(), atomic():
            note.enqueue("new"), note.using(key="moved1").cancel()
    """)
    goes_on = """
        with atomic():
            note.enqueue("old")
        call_command("coterie_worker", "--batch")
        assert runs == ["old"] and rows().count() == 2
    """
    run(goes_on, is_old=True)


def test_the_latest_releases_rows_are_sent_from_any_database_and_replace_no_newer_task(run):
    leaves_rows = """
        migrate()
        keyed = note.using(key="k", if_exists="replace")
        with without_callbacks(), atomic("other"):
            note.enqueue("plain"), keyed.enqueue("older")
        keyed.enqueue("newer")
    """
    run(leaves_rows, is_old=True)
    run("""
        migrate()
        call_command("coterie_worker", "--batch")
        assert runs == ["newer", "plain"] and not rows("other")
    """)


@pytest.mark.parametrize("has_run", [False, True])
def test_a_row_that_both_releases_send_runs_once(run, has_run):
    keeps_its_row = f"""
        migrate()
        put = coterie.Queue.put
        after_the_window = lambda self, body, dedup_id, **options: put(self, body, **options)
        with mock.patch.object(Table, "delete"):
            with mock.patch.object(coterie.Queue, "put", after_the_window), atomic():
                note.enqueue("once")
            if {has_run}:
                call_command("coterie_worker", "--batch", "--max-tasks=1")
        assert rows() and len(runs) == {has_run}
    """
    run(keeps_its_row, is_old=True, result_ttl_s=0)
    program = f"""
        put = coterie.Queue.put
        coterie.Queue.put = lambda self, body, dedup_id, **options: put(self, body, **options)
        call_command("coterie_worker", "--batch")
        assert len(runs) == (not {has_run}) and not rows() and queue.stats()["put"] == 1
    """
    run("migrate()", result_ttl_s=0)
    run(program, result_ttl_s=0)


FAILS = """
        @api.tasks.task
        def fail(label):
            runs.append(label)
            raise ValueError
"""
RETRIES = "OPTIONS.update(RETRIES=3, RETRY_DELAY=3_600)"


@pytest.mark.parametrize("result_ttl_s", [60, 0])
@pytest.mark.parametrize("max_deliveries", [20, 2], ids=["nacks", "copies"])
def test_a_retry_of_the_latest_release_keeps_its_attempts(run, max_deliveries, result_ttl_s):
    options = {"settings": RETRIES, "result_ttl_s": result_ttl_s}
    fails_twice = f"""{FAILS}
        queue.configure(max_deliveries={max_deliveries})
        result = fail.using(key="k").enqueue("old")
        for _ in range(2):
            assert result.reschedule(in_days(0))
            call_command("coterie_worker", "--batch")
        open("id", "w").write(result.id)
    """
    run(fails_twice, is_old=True, **options)
    goes_on = f"""{FAILS}
        task_id = open("id").read()
        assert not {result_ttl_s} or fail.get_result(task_id).attempts == 2
        while backend.reschedule(task_id, in_days(0)):
            call_command("coterie_worker", "--batch")
        assert len(runs) == 2 and queue.stats()["dead"] == 1
        if {result_ttl_s}:
            result = fail.get_result(task_id)
            assert (result.status, result.attempts, len(result.errors)) == ("FAILED", 4, 4)
    """
    run(goes_on, **options)


def test_a_task_beyond_the_latest_releases_longest_delay_runs_at_its_time(run):
    enqueues = """
        due = in_days(400)
        json.dump([note.using(run_after=due).enqueue(one).id for one in "ab"], open("ids", "w"))
    """
    run(enqueues, is_old=True)
    run("""
        far, moved = map(note.get_result, json.load(open("ids")))
        assert far.task.run_after > in_days(399) and waiting() == {"a": 366, "b": 366}
        first = queue.find(key=far.id)
        for due_at in (first.given_due_at, first.enqueued_at):  # in cluster versions 11 and 10
            queue.reschedule(key=far.id, delay=0)
            with mock.patch.object(coterie.Message, "due_at", due_at):
                with mock.patch("time.time", return_value=time.time() + 366 * 86_400):
                    call_command("coterie_worker", "--batch")
            assert runs == [] and waiting() == {"a": 34, "b": 366}
        assert moved.reschedule(in_days(0))
        call_command("coterie_worker", "--batch")
        assert runs == ["b"]
    """)


def test_a_task_of_the_latest_release_shows_a_move_of_a_few_seconds(run):
    run('open("id", "w").write(note.using(run_after=in_days(1)).enqueue("a").id)', is_old=True)
    run("""
        from coterie.clients.contrib.django_tasks.finder import record_in

        message = queue.find(key=open("id").read())
        given = message.given_due_at
        message.given_due_at, message.due_at = None, given + 5  # as in cluster version 10
        shown = record_in(message).to_result("default").task.run_after
        assert shown.timestamp() == pytest.approx(given + 5, abs=0.001)
    """)
