"""A worker's own `task_queues` makes a sender's temporary queue permanent.

One that it consumes by name expires too, but only once it is empty.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

APP = """
import celery, kombu, coterie.clients.contrib.celery
app = celery.Celery("tasks", broker={url!r}, backend={url!r})
app.conf.task_queues = [kombu.Queue(one, routing_key=one) for one in ("celery", "listed")]

@app.task
def work():
    return "done"
"""
SEND = """
import kombu
from tasks import app, work
queues = {"listed": {"auto_delete": True}, "option": {"expires": 3}, "backlog": {"expires": 3}}
queues |= {"expiring": {"expires": 3}, "deleting": {"auto_delete": True}}
results = [
    work.apply_async(queue=kombu.Queue(name, routing_key=name, **options))
    for name, options in queues.items()
]
print("sent", flush=True)
assert [result.get(60) for result in results[:3]] == ["done"] * 3
for name in ("expiring", "deleting"):
    app.control.add_consumer(name, reply=True, limit=1, timeout=30)
assert [result.get(60) for result in results[3:]] == ["done", "done"]
work.apply_async(queue="backlog", countdown=3600)
"""


def test_a_queue_that_is_consumed_by_name_stays_temporary(cluster, client, name, tmp_path, until):
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{name}?lease=2"
    (tmp_path / "tasks.py").write_text(APP.format(url=url))
    processes = []

    def start(*arguments, **options):
        processes.append(subprocess.Popen([sys.executable, *arguments], cwd=tmp_path, **options))
        return processes[-1]

    def start_worker(queues):
        return start(
            *[
                "-m",
                "celery",
                "-q",
                "-A",
                "tasks",
                "worker",
                "-P",
                "solo",
                "--without-mingle",
                "-Q",
            ],
            queues,
        )

    def stored():
        names = {one["name"].removeprefix(f"{name}.") for one in client.queues()}
        return names & {"listed", "option", "backlog", "expiring", "deleting"}

    try:
        sender = start("-c", SEND, stdout=subprocess.PIPE)
        assert sender.stdout.readline() == b"sent\n"
        worker = start_worker("listed,option,backlog")
        sender.communicate(timeout=150)
        assert sender.returncode == 0
        worker.terminate()
        worker.wait(60)
        start_worker("celery")  # It sweeps.
        until(lambda: stored() <= {"listed", "backlog"}, "the temporary queues are gone", 90)
        assert stored() == {"listed", "backlog"}
        assert client.queue(f"{name}.backlog").purge() == 1
        until(lambda: stored() == {"listed"}, "the emptied queue is gone", 90)
    finally:
        for process in processes:
            process.kill()
            process.wait()
