"""A simulated cluster with one partition, which a test drives by hand."""

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.protocols.plugin import Failure, Request
from coterie.protocols.queue import messages as queue

SECOND = 1_000_000


class OnePartition(Simulation):
    """Idle nodes with exact clocks on a good network."""

    def __init__(self, nodes, extra_plugins=list):
        options = Options(seconds=1e6, groups=2, nodes=nodes)
        seed = next(n for n in range(99) if not scenario.Scenario(n, options, list).caches.external)
        super().__init__(seed, options, extra_plugins=extra_plugins)
        self.sequence = 0
        for node in self.nodes.values():
            node.clock.run_at(1.0, 0.0)
            node.start()
        self.wait(3)

    def wait(self, seconds):
        self.scheduler.run_until(self.scheduler.now + seconds)

    def wait_for(self, condition, within_s=2):
        until = self.scheduler.now + within_s
        while not condition():
            assert self.scheduler.now < until
            self.wait(0.001)

    def leader(self):
        for _ in range(10_000):
            for name, node in self.nodes.items():
                if node.engine and node.engine.log.leader(1)[0] == name:
                    return node
            self.wait(0.0005)
        raise AssertionError("no leader")

    def outage(self, kind, seconds, nodes=None):
        for node in self.nodes.values():
            if kind == "pause":
                node.pause(self.scheduler.now + seconds)
            elif node.up:
                node.crash()
        self.wait(seconds - 1e-6)
        if kind == "restart":
            for node in nodes or self.nodes.values():
                node.start()

    def lag_s(self):
        """Rises with time that is not counted, and falls with time that has not passed."""
        group = self.leader().engine.log.groups[1]
        at_s = self.leader().clock.when(group.time.clock_us / 1e6)
        return at_s - (group.time.time_us + group.replica.moment.outage_us) / 1e6

    def request(self, plugin, operation, group=1):
        """The response to a request that is the first event of the leader's next turn."""
        for _ in range(20):
            node, self.sequence = self.leader(), self.sequence + 1
            engine = node.engine
            until_us = engine.log.log_time_us(1) + 60 * SECOND
            request = Request(plugin, 7, 0, group, 0, until_us, [self.sequence], [operation])
            found = []

            def end(engine=engine, found=found):
                effects = type(engine).end(engine)
                found += [results[0] for _, results in effects.responses]
                effects.responses.clear()
                return effects

            engine.end = end
            engine.begin(node.clock.at(self.scheduler.now))
            engine.on_request(request)
            for _ in range(500):
                if not found:
                    self.wait(0.01)
            if not isinstance(found[0], Failure):
                return found[0]
        raise AssertionError(found)

    def put(self, **row):
        self.request("queue", queue.Put("q", (queue.Row(b"m", **row),)))

    def counts(self):
        (stats,) = self.request("queue", queue.GetStats()).queues
        return stats.ready, stats.delayed, stats.expired
