"""Clients whose packets to one node are dropped, with and without haproxy in between.

Each test runs on a thread with a private network, which its processes and clients inherit.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

import coterie
from coterie.bench.verification.chaos import namespaces
from coterie.clients.core.policy import NEVER, QUIET_S
from coterie.clients.core.queues.plugin import QueueClientPlugin
from coterie.clients.runtime import driver
from coterie.clients.runtime.clock import now

from support import processes
from support.processes import eventually, running, until

pytestmark = pytest.mark.slow

HOSTS = {f"node{n}": f"127.0.0.1{n}" for n in (1, 2, 3)}
PEERS = ",".join(f"{name}={host}:7001" for name, host in HOSTS.items())
BALANCER = "127.0.0.100"
LARGE = bytes(1_000_000)
LOWEST_TTL_S = 3.2
"""According to docs/configuration.md."""

CONFIGS = {
    "recipe": (Path(__file__).parents[3] / "docker" / "haproxy.cfg").read_text(),
    "plain": """
listen coterie
  mode tcp
  maxconn 500
  bind :7000
  balance roundrobin
  timeout connect 5s
  timeout client 50s
  timeout server 50s
  server node1 host1:7001 check
  server node2 host2:7001 check
  server node3 host3:7001 check
""",
}


class Site:
    def __init__(self, directory, stack, way):
        self.directory, self.stack = directory, stack
        self.nodes, self.clients, self.endpoints = {}, [], PEERS
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        chain = "add table ip walls; add chain ip walls in {type filter hook input priority 0;}"
        subprocess.run(["nft", chain], check=True)
        for name in HOSTS:
            self.start(name)
        self.wait()
        if way in CONFIGS:
            self.start_haproxy(CONFIGS[way])

    def start(self, name):
        node = running("node", "--name", name, "--peers", PEERS, "--data", name, cwd=self.directory)
        self.nodes[name] = self.stack.enter_context(node)

    def wait(self):
        arguments = ("member", "wait", "--endpoints", self.endpoints)
        done = processes.coterie(*arguments, cwd=self.directory, deadline_s=90)
        assert done.returncode == 0, done.stderr

    def start_haproxy(self, config):
        path = self.directory / "haproxy.cfg"
        path.write_text(config.replace(" host", " 127.0.0.1") + f"  source {BALANCER}\n")
        haproxy = self.stack.enter_context(subprocess.Popen(["haproxy", "-db", "-f", path]))
        self.stack.callback(haproxy.kill)
        self.endpoints = f"{BALANCER}:7000"
        self.drop(f"ip saddr != {BALANCER} ct state new")

    def drop(self, match):
        subprocess.run(["nft", f"add rule ip walls in tcp dport 7001 {match} drop"], check=True)

    def cut(self, node):
        self.drop(f"ip daddr {HOSTS[node]}")

    def throttle(self, node):
        match = f"match ip dst {HOSTS[node]} match ip dport 7001 0xffff"
        for command in (
            "ip link set lo mtu 1500 gso_max_size 1500",
            "tc qdisc add dev lo root handle 1: htb",
            "tc class add dev lo parent 1: classid 1:1 htb rate 1100kbit",
            f"tc filter add dev lo parent 1: protocol ip u32 {match} flowid 1:1",
        ):
            subprocess.run(command.split(), check=True)

    def client(self, **options):
        self.clients.append(coterie.AsyncClient(self.endpoints, **options))
        return self.clients[-1]


@pytest.fixture
def on_site(tmp_path):
    if cause := namespaces.missing():
        pytest.skip(cause)
    if not (shutil.which("haproxy") and shutil.which("nft")):
        pytest.skip("needs haproxy and nftables")

    async def main(way, scenario):
        with contextlib.ExitStack() as stack:
            site = Site(tmp_path, stack, way)
            try:
                await scenario(site)
            finally:
                await asyncio.gather(*(client.close() for client in site.clients))

    def run(way, scenario):
        os.close(namespaces.new_network(lambda: asyncio.run(main(way, scenario)))[0])

    with pytest.MonkeyPatch.context() as patch:
        # ZeroMQ's threads stay in the network in which their context was created.
        patch.setattr(driver, "shared", type(driver.shared)())
        yield run


@pytest.mark.parametrize("way", ["direct", "plain", "recipe"])
def test_clients_outlast_a_cut_link_to_the_leader(on_site, way):
    async def scenario(site):
        ttls = [LOWEST_TTL_S, 4, 4.5, 6, 10] if way == "direct" else [10] * 12
        holders = [site.client(session_ttl=ttl) for ttl in ttls]
        grants = [await one.lock(f"job-{n}").__aenter__() for n, one in enumerate(holders)]
        caller = site.client()
        name, leader = await name_at_leader(caller)
        consumer = site.client()
        consumed = asyncio.create_task(consumer.queue(name).get())
        subscription = await site.client().topic(name).subscribe().__aenter__()
        heard = asyncio.create_task(subscription.get())
        await eventually(
            lambda: consumer._driver.plugin(QueueClientPlugin)._flow.refresh_at < NEVER, "it parks"
        )
        await eventually(lambda: -now() % QUIET_S < 0.3, "the renewals are about to leave")

        site.cut(leader)
        cut_at = now()
        await asyncio.gather(caller.queue(name).put(b"job"), site.client().locks())
        async with asyncio.timeout(30):
            while not heard.done():
                await caller.topic(name).publish(b"news")
                await asyncio.wait([heard], timeout=0.1)
            await (await consumed).ack()
        assert heard.result().body == b"news"
        sessions = [holder._driver.core.session for holder in holders]
        assert not any(grant.lost for grant in grants)
        await eventually(lambda: all(one.confirmed_at > cut_at for one in sessions), "renewals")

    on_site(way, scenario)


async def name_at_leader(client):
    found = []

    async def search():
        leader, core = (await client.status())["leader"], client._driver.core
        names = (f"name-{n}" for n in range(100))
        found.extend((one, leader) for one in names if core.primary(core.group_of(one)) == leader)
        return found

    await eventually(search, "a partition at the leader of group 0")
    return found[0]


@pytest.mark.parametrize("way", ["direct", "plain"])
def test_a_large_frame_on_a_cut_link_costs_no_lock_and_no_call(on_site, way):
    async def scenario(site):
        ttl = LOWEST_TTL_S if way == "direct" else 10
        holders = [site.client(session_ttl=ttl) for _ in range(6)]
        grants = [await one.lock(f"job-{n}").__aenter__() for n, one in enumerate(holders)]
        name, leader = await name_at_leader(site.client())
        for client in site.clients:
            await client.queue(name).put(LARGE)

        site.cut(leader)
        cut_at = now()
        sessions = [holder._driver.core.session for holder in holders]
        puts = (client.queue(name).put(LARGE) for client in site.clients[3:])
        results = await asyncio.gather(*puts, return_exceptions=True)
        await eventually(
            lambda: all(one.lost or one.confirmed_at > cut_at for one in sessions), "renewals"
        )
        errors = [result for result in results if isinstance(result, Exception)]
        assert (sum(grant.lost for grant in grants), errors) == (0, [])

    on_site(way, scenario)


@pytest.mark.skipif(not shutil.which("tc"), reason="needs tc")
def test_a_slow_upload_that_makes_progress_is_not_overtaken(on_site):
    async def scenario(site):
        client = site.client(timeout=60)
        name, leader = await name_at_leader(client)
        await client.queue(name).put(b"small")
        for link in client._driver._connections.sockets._links.values():
            link.watchdog._time_left_s = lambda: 2.5
        site.throttle(leader)
        await client.queue(name).put(LARGE)
        assert not client._driver._connections.sockets.counters["silent_connection"]

    on_site("direct", scenario)


@pytest.mark.parametrize("way", ["plain", "recipe"])
def test_a_rolling_restart_behind_haproxy_fails_no_call(on_site, way):
    rounds = []

    def restart_all(site):
        for name in HOSTS:
            site.nodes[name].terminate()
            site.nodes[name].wait()
            rounds.clear()
            until(lambda: len(rounds) >= 60, "calls while the node is down")
            site.start(name)
            site.wait()

    async def use(client, number, restarts):
        cache, count = client.cache("pages", near=100), 0
        async with client.lock(f"job-{number}") if number % 2 else contextlib.nullcontext():
            while not restarts.done():
                count += 1
                await cache.set(f"{number}-{count}", b"text")
                assert await cache.get(f"{number}-{count}") == b"text"
                rounds.append(number)
                await asyncio.wait([restarts], timeout=0.4)

    async def scenario(site):
        restarts = asyncio.create_task(asyncio.to_thread(restart_all, site))
        users = [use(site.client(), number, restarts) for number in range(12)]
        results = await asyncio.gather(restarts, *users, return_exceptions=True)
        assert not [error for error in results if error]

    on_site(way, scenario)
