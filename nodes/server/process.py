"""Runs the parts of one node on one event loop, from its start to its stop.

The loop never blocks. It runs a turn (see `turn`) whenever input arrives or a deadline passes. A
separate thread writes the log; records that queue up during one sync form the next batch.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
from functools import partial
from typing import Any

import zmq

from ...bus.node_sockets import IO_THREADS
from ...bus.zeromq.options import copy_small_messages
from ...protocols.limits.shortages import Level
from ...protocols.plugin_hosting.faults import PLUGIN_STOPPED, PluginError, UnsupportedVersion
from ...protocols.raft.joining.bootstrap import SECOND_CLUSTER
from ...protocols.records import WriteNumber
from .. import identity as identities
from ..config.configuration import NodeConfiguration
from ..engine.engine import Effects
from ..memory.budget import MemoryBudget
from ..memory.meter import Meter
from ..memory.upkeep import MemoryUpkeep
from ..memory.watch import exit_out_of_memory
from ..monitoring import logs
from ..monitoring.counters import Counters
from ..storage.disk import disk_error
from ..stores.dispatcher import StoreDispatcher
from ..system import monotonic_s, raise_descriptor_limit
from . import bootstrap_files
from .disk_work import DiskWork
from .exits import EXIT_OK, EXIT_REFUSED, EXIT_SOFTWARE, exit_on_disk_error, stop
from .gateway_loader import serve_http
from .gc_policy import Collector
from .housekeeping import Housekeeping
from .key_watcher import KeyWatcher
from .loading import load
from .network import Network
from .peers import RETRY_S, PeerLinks
from .status import Launch, StatusReporter
from .store_choice import open_store
from .turn import LEAVING_POLL_S, TurnRunner

SWITCH_S = 0.0005

TIMER_S = 0.001
"""The resolution of the loop's timers."""

SOCKETS_POLL_S = 0.005
"""How often a node with waiting output looks whether its clients have read."""


class NodeProcess:
    """One running node. Create it on its loop; `run` returns when it has stopped."""

    def __init__(self, configuration: NodeConfiguration, loop: asyncio.AbstractEventLoop) -> None:
        """Open the data directory and bind the sockets. Each part needs only earlier ones."""
        launch = Launch.now()
        self.configuration = configuration
        self._loop = loop
        self._stopped: asyncio.Future[int] = loop.create_future()
        self._stop = partial(stop, self._stopped)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._turn_scheduled = False
        self._followed_changes = 0
        self._counters = counters = Counters()
        self._budget = budget = MemoryBudget(configuration, Meter())

        bootstrap_files.refuse_if_stopped(configuration.data_dir)
        raise_descriptor_limit()
        context: zmq.Context[Any] = zmq.Context(io_threads=IO_THREADS)
        copy_small_messages(context)
        with contextlib.ExitStack() as held:
            held.callback(context.term)
            # Before any port opens, or a load balancer would send clients to a node that is mute.
            self._node = node = load(configuration, budget, self._connection_age_s, held)
            self._network = network = Network(
                node, context, loop, budget.buffers, counters, self._schedule, held
            )
            self._held = held.pop_all()
        self.engine = engine = node.engine
        self._keys = KeyWatcher(
            network.sockets,
            configuration.keys,
            node.raft,
            self._schedule,
            partial(self._stop, EXIT_REFUSED),
        )
        self._disk = disk = DiskWork(node.storage, loop, self._schedule, self._on_durable)
        self._memory = MemoryUpkeep(
            configuration.name,
            budget,
            activity=lambda: counters.operations + disk.writer.durable,
            members=self._count_members,
            on_measured=self._on_memory_measured,
        )
        self._housekeeping = Housekeeping(
            configuration,
            loop,
            disk.thread.execute,
            engine.bodies,
            engine.bodies.store,
            disk.space,
            on_period=self._memory.on_period,
        )
        store = open_store(node.store_urls, engine, loop)
        self._store = StoreDispatcher(store, loop, self._schedule)
        self._turns = TurnRunner(
            engine=engine,
            clock=monotonic_s,
            schedule=self._schedule,
            receive=network.receiver.receive,
            send=network.sender.send,
            writer=disk.writer,
            maintenance=disk.maintenance,
            space=disk.space,
            store=self._store,
            before_effects=self._before_effects,
            after_effects=self._after_effects,
        )
        self._peers = PeerLinks(network.sockets, configuration.name, configuration.members)
        self._reporter = StatusReporter(
            node,
            loop,
            launch=launch,
            counters=counters,
            network=network,
            peers=self._peers,
            keys=self._keys,
            disk=disk,
            store=self._store,
            memory=self._memory,
        )
        engine.describe = self._reporter.status

    def _connection_age_s(self, peer: str) -> float | None:
        """Raft gets this before the sockets exist, and calls it only once the node runs."""
        return self._network.sockets.oldest_connection_age_s(peer)

    def _on_memory_measured(self, use: Level, now: float) -> None:
        self.engine.on_memory_measured(use, now)
        if self.engine.shortages.report_at <= now:
            self._schedule()

    def _count_members(self) -> int:
        control = self.engine.log.configuration()
        return len(control.members) if control else 0

    async def run(self) -> int:
        """Serve until SIGTERM, SIGINT or a fault, and return the exit code."""
        loop = self._loop
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._leave)
        parent = self.configuration.parent_pipe
        if parent is not None:
            loop.add_reader(parent, self._on_parent, parent)
        loop.call_later(RETRY_S, self._retry_peers)
        # The log thread must not wait the default 5 ms for the GIL after a sync: that costs a third
        # of the throughput at 128 clients.
        sys.setswitchinterval(SWITCH_S)
        collector = Collector(loop)
        collector.begin()
        self._housekeeping.begin()
        try:
            self._turns.start(monotonic_s())
            self._memory.on_period()
            self._schedule()
            logs.log(
                logs.warning if self.configuration.insecure else logs.info,
                "start",
                clients=self._network.sockets.clients_endpoint,
                incarnation=f"{self.engine.identity.incarnation:016x}",
                durability=self.configuration.durability,
                insecure=self.configuration.insecure,
            )
            self._reporter.changes.begin()
            node, budget = self._node, self._budget
            return await serve_http(node, self._network, self._reporter, budget, self._stopped)
        finally:
            collector.end()
            await self._store.close()
            self.close()

    def close(self) -> None:
        """Stop the log's thread after its last write, close the sockets and the directory."""
        if self._timer is not None:
            self._timer.cancel()
        self._reporter.changes.end()
        self._housekeeping.end()
        self._keys.close()
        self._network.sockets.close()
        self._disk.close()
        self._held.close()

    # The turn

    def _schedule(self) -> None:
        if not self._turn_scheduled:
            self._turn_scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_scheduled = False
        if self._stopped.done():
            return
        try:
            self._take_turn()
        except PluginError as error:  # A restart may help, as after a MemoryError.
            self._stop(EXIT_SOFTWARE, str(error))
        except UnsupportedVersion as error:
            self._stop(EXIT_REFUSED, str(error))
        except MemoryError:
            exit_out_of_memory()
        except Exception:
            # A bug. Stop before later turns act on half-updated state.
            self._stop(EXIT_SOFTWARE, "internal error")
            logs.log(logs.critical, "a defect", exception=True)
            status = json.dumps(self._reporter.status(), default=str)
            logs.log(logs.critical, "status at failure", status=status)

    def _take_turn(self) -> None:
        began, network = monotonic_s(), self._network
        sockets = network.sockets
        self._memory.on_turn(began)
        sockets.in_turn = True
        operations = self._turns.run(began)
        ended = monotonic_s()
        self._counters.turn(ended - began, operations)
        sockets.limit_checks.on_turn()
        sockets.in_turn = False
        has_backlog = network.sender.has_work() or network.receiver.requests.has_work(self.engine)
        if sockets.pending() or has_backlog:
            self._schedule()
        self._set_timer(ended)

    def _set_timer(self, now: float) -> None:
        at = self.engine.deadline()
        resume = self._disk.maintenance.deadline()
        if resume is not None:
            at = min(at or resume, resume)
        if self._turns.leaving_until is not None:
            at = min(at or now + LEAVING_POLL_S, now + LEAVING_POLL_S)
        if self._network.sender.awaits_sockets():
            at = min(at or now + SOCKETS_POLL_S, now + SOCKETS_POLL_S)
        if at is None:
            return
        if at <= now:
            self._schedule()
            return
        if at == self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        # uvloop rounds to the nearest millisecond, and would spin through the rest of a wait.
        self._timer = self._loop.call_later(max(TIMER_S, at - now), self._on_timer)

    def _on_timer(self) -> None:
        self._timer_at = float("inf")
        if self._turns.leaving_until is not None or self._network.sender.awaits_sockets():
            self._schedule()
        else:
            self._set_timer(monotonic_s())

    # Effects

    def _before_effects(self, effects: Effects) -> None:
        if effects.cluster is not None:
            directory = self._node.storage.directory
            try:
                identities.save(directory, self.engine.identity)
            except OSError as error:
                exit_on_disk_error(directory, disk_error("save the cluster id", error))
            bootstrap_files.delete_request(self.configuration.bootstrap_file)
            logs.log(logs.info, "joined", cluster=f"{effects.cluster:016x}")
        for note in effects.notes:
            logs.log(logs.info, "note", text=note)
        for event, reason in effects.warnings:
            logs.log(logs.error if event == PLUGIN_STOPPED else logs.warning, event, reason=reason)
        changes = self._node.raft.keys.changes
        if self._followed_changes != changes or self._peers.unlinked:
            self._followed_changes = changes
            self._peers.follow(self.engine.log.configuration())
            self._keys.follow(self._peers)
            self._reporter.risks()  # starts the DNS lookups that the next status report needs
        for member in effects.introduced:
            self._peers.on_introduction(member)

    def _after_effects(self, effects: Effects) -> None:
        if self._turns.may_exit:
            self._stop(EXIT_OK, "received a signal")
        if effects.stop is not None:
            if effects.stop is SECOND_CLUSTER:
                bootstrap_files.mark_stopped(self._node.storage.directory)
            self._stop(EXIT_REFUSED, effects.stop.text)
        for group, leader, term in effects.led:
            logs.log(logs.info, "leader", group=group, term=term, leader=leader or "none")

    # Callbacks from the disk, timers, signals and the parent process

    def _on_durable(self, write_number: WriteNumber) -> None:
        self._turns.on_durable(write_number)

    def _retry_peers(self) -> None:
        if not self._stopped.done():
            self._peers.retry()
            self._loop.call_later(RETRY_S, self._retry_peers)

    def _on_parent(self, parent: int) -> None:
        if not os.read(parent, 1):
            self._loop.remove_reader(parent)
            self._stop(EXIT_OK, "the parent process exited")

    def _leave(self) -> None:
        """SIGTERM: transfer leadership, then stop. A second signal stops at once."""
        if self._turns.leaving_until is not None:
            self._stop(EXIT_OK, "received a second signal")
        else:
            self._turns.leave()
