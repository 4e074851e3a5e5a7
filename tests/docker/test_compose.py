"""docker/docker-compose.yml on a real engine. `.ci/docker` provides one and runs these tests."""

import contextlib
import os
import re
import subprocess
import sys
import time
from http.client import HTTPException

import pytest

import coterie
from coterie.nodes.admin.administration import Administration

from support.compose import (
    IMAGE,
    NODES,
    SERVICES,
    Compose,
    address,
    compose_commands,
    container,
    docker,
    docker_succeeds,
    inspect,
    run,
    wait_for_health,
)
from support.http_client import get_lock, http_request, open_session, release, take
from support.processes import script, until
from support.releases import README_OUTPUT, finish, readme_example

pytestmark = pytest.mark.slow

HOST = "tcp://localhost:7001,tcp://localhost:7002,tcp://localhost:7003"
INSIDE = "tcp://node1:7001,tcp://node2:7002,tcp://node3:7003"
HTTP = {name: f"http://localhost:{port}" for port, name in enumerate(NODES, 8001)}
PYTHON_INSIDE = ("--rm", "--no-healthcheck", "--network=coterie", "--entrypoint=python3", IMAGE)
SAVED_IMAGE = "coterie:before-tests"
VALUES = {f"key{n}": b"value %d" % n for n in range(60)}

# Takes a lock again and again until its input ends, then tells how often.
SURVIVOR = """
import sys, threading
import coterie
done = threading.Event()
threading.Thread(target=lambda: (sys.stdin.read(), done.set()), daemon=True).start()
count = token = 0
with coterie.Client({endpoints!r}) as c:
    lock = c.lock("survives/" + {name!r}, timeout=30)
    while not done.is_set() or count < 10:
        with lock as grant:
            assert grant.token > token, (grant.token, token)
            token, count = grant.token, count + 1
        if count == 1:
            print("began", flush=True)
print("ended", count, flush=True)
"""


@pytest.fixture(scope="module")
def commands():
    """The installed Composes. A user's own image is set aside meanwhile."""
    give_up = pytest.fail if os.environ.get("COMPOSE_TESTS_REQUIRED") else pytest.skip
    if not docker_succeeds("info"):
        give_up("no Docker engine answers: run .ci/full docker")
    if "PYTEST_XDIST_WORKER" in os.environ:
        give_up("the Docker containers have fixed names and ports: run .ci/full docker")
    if any(docker_succeeds("inspect", container(name)) for name in SERVICES):
        give_up("the Docker engine already has this cluster: take it down first")
    installed = compose_commands()
    if not installed:
        give_up("no Docker Compose is installed")
    saved = docker_succeeds("tag", IMAGE, SAVED_IMAGE)
    remove_image()
    yield installed
    remove_image()
    if saved:
        docker("tag", SAVED_IMAGE, IMAGE)
        docker("rmi", SAVED_IMAGE)


@pytest.fixture
def compose(commands):
    with Compose(commands[0]) as compose:
        wait_for_health()
        yield compose


@pytest.fixture
def client(compose):
    with coterie.Client(HOST) as client:
        yield client


def remove_image():
    if docker_succeeds("image", "inspect", IMAGE):
        docker("rmi", IMAGE)


def health(node):
    """Empty while the node cannot be reached."""
    try:
        return http_request(HTTP[node], "GET", "/health").json
    except (OSError, HTTPException):
        return {}


def wait_for_leader(nodes=NODES):
    """The one of these nodes that they all follow."""

    def leader():
        leaders = {health(name).get("leader") for name in nodes}
        return len(leaders) == 1 and leaders <= set(nodes) and leaders.pop()

    return until(leader, f"a leader among {nodes}")


def terms():
    with Administration(HOST.split(",")) as cluster:
        return {
            (node, number): group["term"]
            for node, report in cluster.described().items()
            for number, group in report["raft"]["groups"].items()
        }


def leaders_are_in_place():
    """Whether each partition is led by the first of the nodes that should hold it."""
    status = run(sys.executable, "-P", "-m", "coterie", "status", "--endpoints", HOST).stdout
    rows = re.findall(r"^\d+ +(node\d) .* (node\d) *$", status, re.MULTILINE)
    return len(rows) == 12 and all(preferred == leader for preferred, leader in rows)


def write_data(client):
    """Returns the fencing token for `check_data`."""
    with client.lock("data") as grant:
        client.cache("data").set_many(VALUES)
        client.queue("data").put_many(VALUES.values())
    return grant.token


def check_data(client, token):
    with client.lock("data") as grant:
        assert grant.token > token
    assert client.cache("data").get_many(VALUES) == VALUES
    queue = client.queue("data")
    for value in VALUES.values():
        with queue.get(timeout=30) as message:
            assert message.body == value
    assert queue.qsize() == 0


def test_the_documented_command_alone_runs_the_readme_example(commands):
    for command in commands:
        print(*command, run(*command, "version").stdout)
        remove_image()
        with Compose(command):
            example = readme_example("tcp://127.0.0.1:7001")  # the port that Compose publishes
            output = run(sys.executable, "-P", "-c", example).stdout
            assert re.fullmatch(README_OUTPUT, output)
            wait_for_health()


def test_nodes_are_unprivileged_and_serve_the_documented_commands(compose):
    for name in NODES:
        report = health(name)
        assert (report["status"], report["node_id"], report["answering"]) == ("healthy", name, 3)
        assert report["insecure"] is True
        assert http_request(HTTP[name], "GET", "/metrics").json["node_id"] == name
        assert docker("exec", container(name), "id", "-u") == "10001\n"
        ports = inspect(name)["HostConfig"]["PortBindings"]
        assert {one["HostIp"] for bound in ports.values() for one in bound} == {"127.0.0.1"}
    assert not inspect("redis")["HostConfig"]["PortBindings"]
    assert "msg=start" in docker("logs", container("node1"))
    assert "leads; 3 of 3 nodes answer" in docker("exec", container("node2"), "coterie", "status")

    session = open_session(HTTP["node1"])
    token = take(HTTP["node1"], "orders/42", session=session).json["token"]
    assert get_lock(HTTP["node2"], "orders/42")["token"] == token
    release(HTTP["node3"], "orders/42", session, token)
    assert get_lock(HTTP["node1"], "orders/42")["holders"] == []


def test_the_host_and_a_container_share_a_queue_and_a_cache_in_redis(client):
    results = client.cache("results", near=10)
    results["job"] = b"pending"
    assert results["job"] == b"pending"
    client.queue("jobs").put(b"done")
    worker = f"""
import coterie
with coterie.Client({INSIDE!r}) as c, c.queue("jobs").get(timeout=30) as message:
    c.cache("results")["job"] = message.body
"""
    docker("run", *PYTHON_INSIDE, "-c", worker)
    assert results["job"] == b"done"
    assert client.queue("jobs").qsize() == 0
    assert ":v:results" in docker("exec", container("redis"), "redis-cli", "keys", "coterie:*")


def test_a_redis_that_refuses_the_nodes_makes_all_containers_unhealthy(client):
    redis = ("exec", container("redis"), "redis-cli")
    reply = "DENIED Redis is running in protected mode"
    docker(*redis, "config", "set", "protected-mode", "yes")
    docker(*redis, "client", "kill", "type", "normal")
    docker("restart", container("node3"))  # One node has never been connected.
    wait_for_health("unhealthy")
    for name in NODES:
        assert reply in health(name)["store"]["failure"]
        assert reply in docker("logs", container(name))
        assert reply in inspect(name)["State"]["Health"]["Log"][-1]["Output"]
    with pytest.raises(coterie.Unavailable, match=reply):
        client.cache("data").get("key")
    docker(*redis, "config", "set", "protected-mode", "no")
    wait_for_health()
    check_data(client, write_data(client))


def test_data_is_kept_through_down_and_up(compose):
    with coterie.Client(HOST) as client:
        token = write_data(client)
    compose("down")
    assert not docker_succeeds("inspect", container("node1"))
    compose("up", "-d")
    wait_for_health()
    with coterie.Client(HOST) as client:
        check_data(client, token)


def test_a_running_node_finds_its_peers_and_redis_at_new_addresses(client):
    token = write_data(client)
    before = {name: address(name) for name in ("node2", "node3", "redis")}
    docker("stop", *map(container, before))
    # Docker assigns the lowest free address, so each gets the old address of another.
    lowest, *others = sorted(before, key=before.get)
    for name in (*others, lowest):
        docker("start", container(name))
    assert all(address(name) != old for name, old in before.items())
    wait_for_health()
    until(lambda: health("node1")["store"]["up"], "node1 has found Redis")
    assert health("node1")["answering"] == 3
    check_data(client, token)


def test_a_disconnected_leader_is_replaced_and_catches_up(client):
    token = write_data(client)
    leader = wait_for_leader()
    others = [name for name in NODES if name != leader]
    docker("network", "disconnect", "coterie", container(leader))
    wait_for_leader(others)
    check_data(client, token)
    token = write_data(client)
    wait_for_health("unhealthy", [leader])
    docker("network", "connect", "--alias", leader, "coterie", container(leader))
    wait_for_health()
    docker("stop", container(others[0]))  # The quorum now needs the node that came back.
    check_data(client, token)


def test_a_cpu_limit_causes_no_election(client):
    jobs_per_s = 12
    duration_s = 30
    check_data(client, write_data(client))
    until(leaders_are_in_place, "the leader transfers that follow a start", 90)
    before = terms()
    assert len(before) == 13 * len(NODES)
    docker("update", "--cpus", "0.25", *map(container, NODES))
    jobs = client.queue("jobs")
    results = client.cache("results")
    start = time.monotonic()
    for number in range(jobs_per_s * duration_s):
        due = start + number / jobs_per_s
        until(lambda due=due: time.monotonic() >= due, "the next job is due")
        if number % (15 * jobs_per_s) == 0:
            # These share the nodes' quotas, which the jobs alone do not use up on a fast machine.
            for name in NODES * 4:
                docker("exec", "--detach", container(name), "coterie", "status")
        jobs.put(b"%d" % number)
        with jobs.get(timeout=30) as message, client.lock("results"):
            results[str(number)] = message.body
    assert terms() == before
    assert len(results) == jobs_per_s * duration_s
    wait_for_health()


def test_clients_outside_and_inside_survive_the_kill_of_the_leader(compose, tmp_path):
    with contextlib.ExitStack() as stack:
        source = SURVIVOR.format(endpoints=HOST, name="outside")
        outside = stack.enter_context(script(source, tmp_path))
        source = SURVIVOR.format(endpoints=INSIDE, name="inside")
        command = ["docker", "run", "-i", *PYTHON_INSIDE, "-c", source]
        inside = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(inside)
        for survivor in (outside, inside):
            assert survivor.stdout.readline() == "began\n"
        killed = wait_for_leader()
        other = next(name for name in NODES if name != killed)
        term = health(other)["term"]
        # The init process of a container has one child: the node.
        kill = "kill -9 $(cat /proc/1/task/1/children)"
        done = run("docker", "exec", container(killed), "sh", "-c", kill, check=False)
        assert done.returncode in (0, 137), done.stdout
        until(lambda: health(other)["term"] > term, "an election")
        until(lambda: inspect(killed)["RestartCount"] == 1, "its restart")
        wait_for_health()
        for survivor in (outside, inside):
            assert finish(survivor).startswith("ended ")
