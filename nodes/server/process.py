"""The node process: sockets, disk and clock around one engine, on one event loop.

The loop never blocks. It runs a turn (see `turn`) whenever input arrives or a deadline passes. A
separate thread writes the log; records that queue up during one sync form the next batch.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from importlib.metadata import version
from typing import Any, cast

import msgspec
import zmq

from ...bus.node_sockets import IO_THREADS, NodeSockets
from ...bus.zeromq import descriptors
from ...bus.zeromq.options import copy_small_messages
from ...protocols.common.load import with_values
from ...protocols.placement.machine import PlacementTable
from ...protocols.plugin import CONTROL, Failure, Plugin
from ...protocols.plugin_hosting.faults import PLUGIN_STOPPED, PluginError, UnsupportedVersion
from ...protocols.raft.joining.bootstrap import SECOND_CLUSTER
from ...protocols.raft.plugin import Raft
from ...protocols.session.plugin import SessionPlugin
from .. import identity as identities
from ..build import build_id
from ..config.configuration import NodeConfiguration
from ..descriptors import freed_by, with_descriptors
from ..engine.assembly import assemble, attach_client_names, bus_codec
from ..engine.engine import Effects, Engine
from ..memory.budget import MemoryBudget
from ..memory.watch import MemoryWatch, exit_out_of_memory, is_out_of_memory
from ..monitoring import logs
from ..monitoring.clients import ClientTracker
from ..monitoring.counters import Counters
from ..monitoring.health import HealthMonitor
from ..monitoring.history import History
from ..monitoring.reasons import Reason, version_mismatch
from ..plugins import CHARTED, installed
from ..ports import http_socket
from ..start_progress import StartProgress
from ..storage.data_directory import open_storage
from ..storage.disk import disk_error
from ..storage.disk_thread import DiskThread
from ..storage.log_writer import LogWriter
from ..storage.maintenance import DiskMaintenance
from ..storage.space import SpaceMonitor
from ..stores.dispatcher import Store, StoreDispatcher
from ..system import monotonic_s, processor_s, raise_descriptor_limit, resident_bytes
from . import bootstrap_files
from .buffers import Buffers
from .catch_up import CatchUp, backlog_of
from .gc_policy import Collector
from .housekeeping import Housekeeping
from .key_watcher import KeyWatcher
from .overrides import overrides
from .peers import RETRY_S, PeerLinks
from .permissions import enforce
from .queue_census import attach_census
from .receiver import Receiver
from .risks import risks
from .sender import Sender
from .store_choice import choose_store
from .turn import LEAVING_POLL_S, TurnRunner

EXIT_OK, EXIT_SOFTWARE, EXIT_DISK, EXIT_REFUSED = 0, 70, 74, 76

SWITCH_S = 0.0005

TIMER_S = 0.001
"""The resolution of the loop's timers."""

SOCKETS_POLL_S = 0.005
"""How often a node with waiting output looks whether its clients have read."""


class NodeProcess:
    """One running node. Create it on its loop; `run` returns when it has stopped."""

    def __init__(self, configuration: NodeConfiguration, loop: asyncio.AbstractEventLoop) -> None:
        """Open the data directory and bind the sockets."""
        self.configuration = configuration
        self._loop = loop
        self._stopped: asyncio.Future[int] = loop.create_future()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._turn_scheduled = False
        self._counters = Counters()
        self._history = History(loop, self._counters, CHARTED)
        self._version = version("coterie")
        self._build = build_id()
        self._began_s = monotonic_s()

        bootstrap_files.refuse_if_stopped(configuration.data_dir)
        raise_descriptor_limit()
        self._waiting = contextlib.ExitStack()
        self._context: zmq.Context[Any] = zmq.Context(io_threads=IO_THREADS)
        copy_small_messages(self._context)
        with contextlib.ExitStack() as undo:
            undo.callback(self._context.term)
            progress = StartProgress(configuration.data_dir, monotonic_s)
            self._storage = storage = open_storage(configuration, progress.step)
            undo.callback(storage.disk.close)
            if storage.identity.cluster:
                bootstrap_files.delete_request(configuration.bootstrap_file)
            self._store_urls = choose_store(configuration, storage)
            plugins = self._plugins = installed(configuration, external=bool(self._store_urls))
            self._codec = bus_codec(plugins)
            # Before any port opens, or a load balancer would send clients to a node that is mute.
            self.engine = self._assemble(plugins, progress)
            self._sockets: NodeSockets = NodeSockets(
                self._context,
                loop,
                self._schedule,
                name=configuration.name,
                clients=configuration.bind.client,
                peers=configuration.bind.peer,
                publish=configuration.bind.publish,
                insecure=configuration.insecure,
                keys=configuration.keys,
                on_peer_lost=self._on_peer_lost,
            )
            undo.callback(self._sockets.close)
            self._sockets.connection_limit.on_change = self._on_connection_limit
            self._waiting.enter_context(freed_by(self._sockets.connection_limit.enforce))
            undo.callback(self._waiting.close)
            self._http = with_descriptors(http_socket, configuration)
            if self._http is not None:
                undo.callback(self._http.close)
            self._access = enforce(
                self.engine,
                plugins,
                self._sockets,
                configuration.keys,
                lambda route: clients.address_of(route),
            )
            # Raft has copied what it needs; free the rest of the recovered log.
            self._storage = storage = storage._replace(recovered={}, body_files=())
            undo.pop_all()
        identify = self._access.identify if self._access else lambda _, client: (client, None)
        on_connection = self._access.on_connection if self._access else lambda _: None
        clients: ClientTracker = ClientTracker(self._sockets, monotonic_s, identify, on_connection)
        sessions = cast(SessionPlugin, self.engine.called(SessionPlugin.name))
        sessions.connected = clients.rows
        attach_client_names(plugins, lambda client: clients.describe(self.engine.route_of(client)))
        self._census = attach_census(plugins, monotonic_s)
        sessions.when_counted = lambda respond: self._census.when_counted(respond, self._schedule)
        self.engine.is_open = self._sockets.is_open
        self._receiver = Receiver(
            self._codec,
            self._sockets,
            self._counters,
            monotonic_s,
            deaf=configuration.deaf,
            on_request=clients.record,
            hears_claims=lambda: self._member_keys.trusted.hears_claims,
        )
        self._requests = self._receiver.requests
        self._sender = Sender(
            self._codec,
            self._sockets,
            self._counters,
            monotonic_s,
            self._requests.charge,
            paced=with_values(plugins),
        )
        assert isinstance(self.engine.log, Raft)
        self._member_keys, self._followed_changes = self.engine.log.keys, 0
        self._key_watcher = KeyWatcher(
            self._sockets,
            configuration.keys,
            self.engine.log,
            self._schedule,
            lambda reason: self._stop(EXIT_REFUSED, reason),
        )
        self._disk_thread = DiskThread(loop.call_soon_threadsafe)
        self._space = SpaceMonitor(
            storage.disk,
            storage.log,
            storage.snapshots,
            execute=self._disk_thread.execute,
            call_later=loop.call_later,
            on_change=self._on_space_changed,
            on_failed=self._on_write_failed,
        )
        self._housekeeping = Housekeeping(
            configuration,
            loop,
            self._disk_thread.execute,
            self.engine.bodies,
            self.engine.bodies.store,
            self._space,
        )
        self._memory_budget = MemoryBudget(
            configuration, plugins, self.engine.called, lambda: self._buffers.lasting_bytes()
        )
        self._buffers = Buffers(
            budget=self._memory_budget,
            engine=self.engine,
            raft=self.engine.log,
            plugins=plugins,
            sockets=self._sockets,
            requests=self._requests,
            sender=self._sender,
        )
        self._memory_watch = MemoryWatch(configuration.name)
        self._housekeeping.on_period = self._divide_memory
        self._maintenance = DiskMaintenance(
            storage.snapshots,
            storage.bodies,
            storage.log,
            execute=self._disk_thread.execute,
            clock=monotonic_s,
            schedule=self._schedule,
            on_full=self._space.on_full,
            on_failed=self._on_write_failed,
        )
        self._writer = LogWriter(
            storage.log,
            lambda write_number: self._turns.on_durable(write_number),
            loop.call_soon_threadsafe,
            on_failed=self._on_write_failed,
            on_full=self._space.on_full,
            on_long=self._maintenance.on_long,
        )
        self._storing = StoreDispatcher(self._open_store(), loop, self._schedule)
        self._turns: TurnRunner = TurnRunner(
            engine=self.engine,
            clock=monotonic_s,
            schedule=self._schedule,
            receive=self._receiver.receive,
            send=self._sender.send,
            writer=self._writer,
            maintenance=self._maintenance,
            space=self._space,
            store=self._storing,
            before_effects=self._before_effects,
            after_effects=self._after_effects,
        )
        self._health = HealthMonitor(self.engine, lambda: self._writer.waited_s)
        backlog = partial(backlog_of, self.engine.log, self.engine.bodies.store)
        self._catch_up = CatchUp(progress, backlog, self._disk_thread.execute)
        self._changes = logs.ChangeLogger(
            loop,
            dropped=self._dropped,
            writes=self._writer.write_times,
            configuration=self.engine.log.configuration,
            health=self._poll_health,
            overrides=self._overrides,
        )

    def _assemble(self, plugins: list[Plugin], progress: StartProgress) -> Engine:
        configuration, storage = self.configuration, self._storage
        own = next(m for m in configuration.members if m.node == configuration.name)
        identity = msgspec.structs.replace(
            storage.identity,
            client_endpoint=own.client_endpoint,
            peer_endpoint=own.peer_endpoint,
            publish_endpoint=own.publish_endpoint,
            key=configuration.keys.current.own_public if configuration.keys else "",
        )
        seed = int.from_bytes(os.urandom(8), "big")
        sizes = [state.snapshot.size for state in storage.recovered.values() if state.snapshot]
        advance = progress.step("loading snapshots", sum(sizes))
        engine = assemble(
            identity,
            plugins,
            configuration.raft_settings,
            configuration.members,
            storage.recovered,
            seed,
            partial(storage.snapshots.restore, advance=advance),
            body_files=storage.body_files,
            connection_age_s=lambda node: self._sockets.oldest_connection_age_s(node),
        )
        engine.describe = self.status
        engine.clock = monotonic_s
        engine.wall_clock = time.time
        return engine

    def _open_store(self) -> Store | None:
        urls = self._store_urls
        if not urls:
            return None
        # Imported only when needed, to keep start-up fast.
        store = with_descriptors(import_module, "..stores.redis_store", __package__)
        opened = store.RedisStore(
            urls, lambda: self.engine.identity.cluster, lambda: os.urandom(8).hex()
        )
        opened.start_monitor(self._loop)
        return cast(Store, opened)

    async def run(self) -> int:
        """Serve until SIGTERM, SIGINT or a fault, and return the exit code."""
        loop = self._loop
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._leave)
        parent = self.configuration.parent_pipe
        if parent is not None:
            loop.add_reader(parent, self._on_parent, parent)
        configured = self.configuration.members
        self._peers = PeerLinks(self._sockets, self._node, configured)
        loop.call_later(RETRY_S, self._retry_peers)
        # The log thread must not wait the default 5 ms for the GIL after a sync: that costs a third
        # of the throughput at 128 clients.
        sys.setswitchinterval(SWITCH_S)
        collector = Collector(loop)
        collector.begin()
        self._housekeeping.begin()
        try:
            self._turns.start(monotonic_s())
            self._buffers.attach()
            self._divide_memory()
            self._schedule()
            logs.log(
                logs.warning if self.configuration.insecure else logs.info,
                "start",
                clients=self._sockets.clients_endpoint,
                incarnation=f"{self.engine.identity.incarnation:016x}",
                durability=self.configuration.durability,
                insecure=self.configuration.insecure,
            )
            self._changes.begin()
            if self._http is None or not await self._http_is_needed(self._http):
                return await self._stopped
            # Imported in a thread so that Raft starts at once; HTTP connections queue meanwhile.
            gateway = await asyncio.to_thread(
                with_descriptors, import_module, "..gateway.server", __package__
            )
            own = self._sockets.clients_endpoint
            serving = gateway.serve(
                self.configuration,
                own,
                self._http,
                self.status,
                self._stopped,
                self._access,
                self.engine,
                self._plugins,
                health_status=self._health_status,
                refresh_status=self._census.refresh,
                follow_memory=self._memory_budget.follow,
            )
            return int(await serving)
        finally:
            collector.end()
            await self._storing.close()
            self.close()

    async def _http_is_needed(self, listening: socket.socket) -> bool:
        """A node of a local cluster waits for its first HTTP connection, because the gateway's
        imports are over a third of its start-up. Others load it at once: their package may be
        upgraded on disk while they run."""
        if self.configuration.parent_pipe is not None:
            wake = asyncio.Event()
            self._stopped.add_done_callback(lambda _: wake.set())
            self._loop.add_reader(listening.fileno(), wake.set)
            await wake.wait()
            self._loop.remove_reader(listening.fileno())
        return not self._stopped.done()

    def close(self) -> None:
        """Stop the log's thread after its last write, close the sockets and the directory."""
        if self._timer is not None:
            self._timer.cancel()
        self._changes.end()
        self._housekeeping.end()
        self._key_watcher.close()
        self._sockets.close()
        self._writer.close()
        self._maintenance.close()
        self._disk_thread.close()
        self._waiting.close()
        self._storage.disk.close()
        self._context.term()

    @property
    def _node(self) -> str:
        return self.configuration.name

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
            status = json.dumps(self.status(), default=str)
            logs.log(logs.critical, "status at failure", status=status)

    def _take_turn(self) -> None:
        began = monotonic_s()
        self._memory_budget.on_turn(began, self._turns.writer.durable)
        self._sockets.in_turn = True
        operations = self._turns.run(began)
        ended = monotonic_s()
        self._counters.turn(ended - began, operations)
        self._sockets.limit_checks.on_turn()
        self._sockets.in_turn = False
        has_backlog = self._sender.has_work() or self._requests.has_work(self.engine)
        if self._sockets.pending() or has_backlog:
            self._schedule()
        self._set_timer(ended)

    def _set_timer(self, now: float) -> None:
        at = self.engine.deadline()
        resume = self._maintenance.deadline()
        if resume is not None:
            at = min(at or resume, resume)
        if self._turns.leaving_until is not None:
            at = min(at or now + LEAVING_POLL_S, now + LEAVING_POLL_S)
        if self._sender.awaits_sockets():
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
        if self._turns.leaving_until is not None or self._sender.awaits_sockets():
            self._schedule()
        else:
            self._set_timer(monotonic_s())

    # Effects

    def _before_effects(self, effects: Effects) -> None:
        if effects.cluster is not None:
            try:
                identities.save(self._storage.directory, self.engine.identity)
            except OSError as error:
                self._on_write_failed(disk_error("save the cluster id", error))
            bootstrap_files.delete_request(self.configuration.bootstrap_file)
            logs.log(logs.info, "joined", cluster=f"{effects.cluster:016x}")
        for note in effects.notes:
            logs.log(logs.info, "note", text=note)
        for event, reason in effects.warnings:
            logs.log(logs.error if event == PLUGIN_STOPPED else logs.warning, event, reason=reason)
        if self._followed_changes != self._member_keys.changes or self._peers.unlinked:
            self._followed_changes = self._member_keys.changes
            self._peers.follow(self.engine.log.configuration())
            self._key_watcher.follow(self._peers)
            self._risks()  # starts the DNS lookups that the next status report needs
        for member in effects.introduced:
            self._peers.on_introduction(member)

    def _after_effects(self, effects: Effects) -> None:
        if self._turns.may_exit:
            self._stop(EXIT_OK, "received a signal")
        if effects.stop is not None:
            if effects.stop is SECOND_CLUSTER:
                bootstrap_files.mark_stopped(self._storage.directory)
            self._stop(EXIT_REFUSED, effects.stop.text)
        for group, leader, term in effects.led:
            logs.log(logs.info, "leader", group=group, term=term, leader=leader or "none")

    # Callbacks from the disk, signals and the parent process

    def _on_write_failed(self, error: Exception) -> None:
        """Exit on a disk error. After a failed write or sync the contents are unknown, so it is
        never retried; damaged data is never used."""
        if is_out_of_memory(error):
            exit_out_of_memory()
        logs.log(logs.critical, "stop", reason=f"disk error: {str(error) or repr(error)}")
        identities.forget_boot(self._storage.directory, error)
        # Send nothing more: a response could depend on data that is not on disk.
        os._exit(EXIT_DISK)

    def _on_space_changed(self, failure: Failure | None) -> None:
        if failure is None:
            logs.log(logs.info, "disk has space")
        else:
            logs.log(logs.error, "disk full", reason=failure.text)
        self._schedule()

    def _on_connection_limit(self, full: bool) -> None:
        if full:
            logs.log(
                logs.warning,
                "refusing connections",
                reason="too few file descriptors are free; "
                "find the program that leaks clients, or raise the limit of open files",
                limit=descriptors.limit(),
                connections=sum(self._sockets.connections().values()),
            )
        else:
            logs.log(logs.info, "accepting connections")

    def _on_peer_lost(self, node: str) -> None:
        self.engine.log.on_disconnected(node)
        self._schedule()

    def _divide_memory(self) -> None:
        activity = self._counters.operations + self._writer.durable
        if not self._memory_budget.take_update(monotonic_s(), activity):
            return
        control = self.engine.log.configuration()
        with contextlib.suppress(OSError):  # Without a free descriptor, the limits stay.
            self._memory_budget.update(len(control.members) if control else 0)
            self._memory_watch.check(self._memory_budget.available)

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

    def _stop(self, code: int, reason: str) -> None:
        if not self._stopped.done():
            level = logs.error if code else logs.info
            logs.log(level, "stop", reason=reason, exit_code=code)
            self._stopped.set_result(code)

    def status(self) -> dict[str, Any]:
        """This node's status report, as JSON types. The metrics are derived from it."""
        p50_s, p99_s = self._writer.write_times()
        return {
            **self.engine.status(),
            "process": {
                "pid": os.getpid(),
                "version": self._version,
                "build": self._build,
                "history": list(self._history.samples),
                "incarnation": f"{self.engine.identity.incarnation:016x}",
                **self._condition(),
                "overrides": msgspec.to_builtins(self._overrides()),
                "risks": msgspec.to_builtins(self._risks()),
                "limits": msgspec.to_builtins(self.engine.limits.uses()),
                "up_s": round(monotonic_s() - self._began_s, 3),
                "memory_bytes": resident_bytes(),
                "cpu_s": round(processor_s(), 3),
                "keys": self._key_watcher.status(),
                "client_endpoint": self._sockets.clients_endpoint,
                **self._counters.status(),
                "log_write_ms_p50": round(p50_s * 1000, 3),
                "log_write_ms_p99": round(p99_s * 1000, 3),
                "log_write_ms_recent": round(self._writer.recent_write_s() * 1000, 3),
                "log_backlog": self._writer.backlog,
                "overload": self._requests.meter.status(monotonic_s(), self._sockets.client_name),
                "bus": self._sockets.traffic(),
                "connections": self._sockets.connections(),
                "descriptor_limit": descriptors.limit(),
                "refusing_connections": self._sockets.connection_limit.full,
                "dropped": self._dropped(),
            },
        }

    def _health_status(self) -> dict[str, Any]:
        """The parts of `status` that /health needs. They ask no plugin, and visit no name."""
        return {
            "node": self._node,
            "cluster": self.engine.identity.cluster,
            "raft": self.engine.log.status(),
            "process": self._condition(),
        }

    def _condition(self) -> dict[str, Any]:
        return {
            "health": msgspec.to_builtins(self._check_health()),
            "durability": self.configuration.durability,
            "disk_full": self._space.failure is not None,
            "insecure": self.configuration.insecure,
            "store": self._storing.status(),
        }

    def _overrides(self) -> list[Reason]:
        return list(overrides(self.configuration, self._peers, bool(self._store_urls)))

    def _risks(self) -> list[Reason]:
        control = self.engine.log.configuration()
        table = cast(PlacementTable, self.engine.replicas[CONTROL].machines["placement"])
        members = control.members if control else ()
        return [*risks(self.configuration, members, table.dead), *self._memory_watch.risks]

    def _poll_health(self) -> list[Reason]:
        if self._health.is_still_healthy(monotonic_s()):
            reasons = list(self._process_reasons())
        else:
            reasons = self._check_health()
        self._catch_up.poll(is_healthy=not reasons)
        return reasons

    def _check_health(self) -> list[Reason]:
        return [*self._process_reasons(), *self._health.check(monotonic_s())]

    def _process_reasons(self) -> Iterator[Reason]:
        """The health problems that Raft's state does not show."""
        if mismatch := self._receiver.version_mismatch():
            yield version_mismatch(f"a peer of {self._node}", mismatch)

    def _dropped(self) -> dict[str, int]:
        return dict(self._counters.dropped + Counter(self.engine.dropped) + self._sockets.counters)
