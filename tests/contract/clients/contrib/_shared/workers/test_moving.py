"""Each guide's way to move waiting jobs from Redis works as it is written."""

import re
import shlex
import subprocess
import sys

import pytest
from redis import Redis

from support.clusters import new_cluster
from support.processes import clean_environment, until
from support.redis_server import NEEDED, RedisServer
from support.worker_sites import process_group, url_of

pytestmark = [pytest.mark.slow, NEEDED]

NOTE = """
import os
def note(number):
    with open("done", "a") as file:
        file.write(f"{number}\\n")
"""
CELERY = f"""{NOTE}
import celery, coterie.clients.contrib.celery
app = celery.Celery(broker=os.environ["URL"])
note = app.task(note, name="note")
"""
DRAMATIQ = f"""{NOTE}
import dramatiq
from dramatiq.brokers.redis import RedisBroker
from coterie.clients.contrib.dramatiq import CoterieBroker
url = os.environ["URL"]
broker = (RedisBroker if url.startswith("redis") else CoterieBroker)(url=url)
dramatiq.set_broker(broker)
note = dramatiq.actor(note)
"""
TASKIQ = f"""{NOTE}
import taskiq_redis
from coterie.clients.contrib.taskiq import CoterieBroker
url = os.environ["URL"]
broker = (taskiq_redis.KIND if url.startswith("redis") else CoterieBroker)(url)
note = broker.task(task_name="note")(note)
"""
TASKIQ_SENDS = """
import asyncio
async def main():
    await broker.startup()
    for n in range(150):
        await note.kiq(n)
asyncio.run(main())
"""
SITES = {
    "celery": (
        CELERY,
        "[note.delay(n) for n in range(150)]; note.apply_async([-1], countdown=3600)",
        "celery -A tasks worker --pool=threads",
    ),
    "dramatiq": (
        DRAMATIQ,
        "[note.send(n) for n in range(150)]; note.send_with_options(args=(-1,), delay=3_600_000)",
        "dramatiq tasks --processes=1",
    ),
    "taskiq-list": (
        TASKIQ.replace("KIND", "ListQueueBroker"),
        TASKIQ_SENDS,
        "taskiq worker tasks:broker --workers=1",
    ),
    "taskiq-stream": (
        TASKIQ.replace("KIND", "RedisStreamBroker"),
        TASKIQ_SENDS,
        "taskiq worker tasks:broker --workers=1",
    ),
}
QUEUES = {"celery": "shop.celery", "dramatiq": "shop.default", "taskiq": "shop.taskiq"}


@pytest.fixture
def redis():
    server = RedisServer()
    server.start()
    yield server
    server.close()


def move_of(page, variables):
    section = page.partition("## Moving from Redis")[2]
    language, code = re.search(r"```(\w+)\n(.*?)```", section, re.DOTALL).groups()
    if language == "python":
        return ["-c", code]
    return ["-m", *(variables.get(word.lstrip("$"), word) for word in shlex.split(code))]


@pytest.mark.parametrize("name", SITES)
def test_waiting_jobs_move_and_run_once(name, redis, root, tmp_path):
    framework = name.partition("-")[0]
    pytest.importorskip(framework)
    tasks, sends, worker = SITES[name]
    (tmp_path / "tasks.py").write_text(tasks)

    def python(arguments, **variables):
        command = [sys.executable, *arguments]
        subprocess.run(
            command, cwd=tmp_path, env=clean_environment(**variables), check=True, timeout=60
        )

    python(["-c", f"from tasks import *\n{sends}"], URL=redis.url)
    if name == "taskiq-stream":  # A stopped worker leaves the entries that it has read ahead.
        with Redis.from_url(redis.url) as old:
            assert old.xreadgroup("taskiq", "old", {"taskiq": ">"}, 100)
    with new_cluster(1) as cluster, cluster.client() as client:
        url = url_of(cluster, "shop")
        env = {"URL": url, "COTERIE_URL": url, "REDIS_URL": redis.url}
        env["COTERIE_ENDPOINTS"] = ",".join(cluster.endpoints)
        for _ in range(2):  # The second run must find nothing.
            python(move_of((root / f"docs/{framework}.md").read_text(), env), **env)
        queue = client.queue(QUEUES[framework])
        wanted = {"ready": 0, "leased": 0, "delayed": int("-1" in sends)}
        with process_group(worker.split(), tmp_path, **env):
            until(lambda: wanted.items() <= queue.stats().items(), "the jobs", 50)
            done = tmp_path / "done"
            until(lambda: len(done.read_text().split()) >= 150, "their ends")
    assert sorted(map(int, done.read_text().split())) == list(range(150))
