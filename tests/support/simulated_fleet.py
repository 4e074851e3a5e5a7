"""Simulated nodes without faults, and clients that a test drives step by step."""

from collections import Counter

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.mix import Deployment
from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bus.frame import Kind
from coterie.clients.core.policy import NEVER
from coterie.clients.core.queues.plugin import QueueClientPlugin
from coterie.clients.core.queues.records import PutRequest, Receiver
from coterie.protocols.queue.messages import Row
from coterie.protocols.raft.settings import Settings
from coterie.protocols.versions import CLUSTER_VERSION

from support.stepped_client import SteppedClient


class Worker(SteppedClient):
    def __init__(self, fleet, name, endpoints):
        super().__init__(fleet, name, list(endpoints or fleet.nodes))
        self.queues = QueueClientPlugin(self.core, warn=print)
        self.core.add_plugin(self.queues, self.now())

    def call(self, operation):
        call = self.submit("lock", operation, None, waits=True)
        self.turn()
        return call

    def get(self, count=1, **more):
        return self._request(Receiver(key="jobs", max_messages=count, waits=True, **more))

    def put(self, count=1):
        return self._request(PutRequest(key="jobs", rows=(Row(b""),) * count, waits=True))

    def needs(self):
        """The time that is left for each node that it must hear from."""
        endpoints, time_left_s = self.core.nodes.endpoints, self.core.needs.time_left_s
        return {one: left for one in endpoints if (left := time_left_s(one, self.now())) < NEVER}

    def _request(self, request):
        self.queues.submit(request, self.now())
        self.turn()
        return request


class Fleet(Simulation):
    """Three nodes with the production settings on a good network."""

    def __init__(self, *, users=False, version=CLUSTER_VERSION, plugins=list, partitions=1):
        with pytest.MonkeyPatch.context() as patch:
            deployment = Deployment(users=users, first_version=version, production=True)
            patch.setattr(scenario, "Deployment", lambda users: deployment)
            patch.setattr(scenario, "draw_settings", lambda *_: Settings(partitions=partitions))
            patch.setattr(scenario, "draw_conditions", lambda _: Conditions())
            super().__init__(
                1,
                Options(seconds=1_000.0, groups=partitions + 1, users=users),
                extra_plugins=plugins,
            )
        self.workers, self.requests = {}, Counter()
        for node in self.nodes.values():
            node.start()
        self.until(lambda: self.leader(1), 10)

    def _deliver(self, sender, to, frame):
        if sender in self.workers:
            request = self.scenario.codec.decode(frame, 0, (Kind.REQUEST,), first_contact=True)[2]
            self.requests[type(request.operations[0]).__name__] += 1
        if to in self.workers:
            self.workers[to].receive(sender, frame)
        else:
            super()._deliver(sender, to, frame)

    def worker(self, *endpoints):
        name = f"client{len(self.workers)}"
        self.workers[name] = Worker(self, name, endpoints)
        return self.workers[name]

    def leader(self, group):
        leaders = [node for node in self.nodes.values() if node.leads(group)]
        return max(leaders, key=lambda node: node.engine.log.leader(group)[1], default=None)

    def consumers(self):
        return self.leader(1).engine._plugins["queue"].status()["consumers"]

    def wait(self, seconds):
        self.scheduler.run_until(self.scheduler.now + seconds)

    def until(self, condition, seconds):
        end = self.scheduler.now + seconds
        while not condition():
            assert self.scheduler.now < end
            self.wait(0.002)

    def settle(self):
        """Wait until all are quiet, and none has a keepalive due within a second."""
        self.wait(2.0)

        def next_at(worker):
            return worker.core.deadline() or float("inf")

        living = [worker for worker in self.workers.values() if not worker.crashed]
        self.until(lambda: all(next_at(worker) > worker.now() + 1 for worker in living), 20)
