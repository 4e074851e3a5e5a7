"""The rare paths of production code that a batch of runs must reach.

A path counts only by its effect: a result that a client got, or state and counters that a node
keeps anyway. Production code has no probes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ....nodes.engine.engine import Engine
from .cluster import Cluster
from .mix import ROOMY_CACHE
from .node import engines_of

PATHS = {
    "version_upgrade": "a running replica switched to a newer cluster version",
    "node_rolled_back": "an upgraded node went back to its previous release",
    "plugin_removed": "a plugin was enabled and removed",
    "plugin_edited": "nodes restarted with other code for a plugin",
    "plugin_resync": "a replica with a wrong state of a plugin got the leader's",
    "plugin_second_try": "a replica rebuilt a plugin from its own disk, after an exception",
    "plugin_unruly": "a plugin raised in any method, and computed at random",
    "plugin_journal": "a replica took a snapshot while a plugin did not run",
    "plugin_absent": "a node ran without a plugin that was enabled",
    "permission_denied": "a node refused a user's request",
    "node_key_refused": "a node refused a peer whose key it did not know, or no longer",
    "snapshot_transfer": "a replica installed a snapshot from its leader",
    "snapshot_resumed": "a snapshot transfer went on under another leader",
    "snapshot_interrupted": "a transfer broke after its receiver had freed the old state",
    "state_reloaded": "a replica that had freed its state loaded it from its own disk again",
    "backup_with_entries": "a backup had entries between its snapshots and its cut",
    "backup_through_failover": "a backup succeeded although a leader changed meanwhile",
    "move_waited_for_room": "a partition waited, because its new node had no room",
    "memory_refusal": "a call failed, because a replica was short of memory",
    "request_reserved": "a client reserved a node's memory for a request",
    "reservation_waited": "a client waited for a node's memory",
    "rollback": "a node was found to have restarted from an older disk",
    "member_dead": "a silent member was declared dead",
    "joiner_dead": "a node was declared dead before it had joined",
    "dead_member_returned": "a member came back after its copies had moved",
    "repaired": "all groups had their full tolerance again while a member was down",
    "zone_lost_in_move": "a zone failed while a group had its old and its new voters",
    "hibernation": "a follower's group hibernated",
    "hibernation_without_peer": "a group hibernated while one of its followers was silent",
    "full_link": "a narrow link carried its load again after a fault",
    "rest": "a node with followers skipped heartbeats",
    "torn_write": "a node lost power in the middle of a write",
    "corruption": "a node refused its damaged disk",
    "disk_full": "a node refused writes because its disk was full",
    "disk_limit": "a backlog grew until the size of a disk refused a put",
    "copy_waited_for_room": "a replica put off copying body files that would not fit",
    "purge_healed_disk": "a full node resumed after a purge, although nobody freed other space",
    "space_freed": "a group waited for a full node until the operator freed space",
    "request_waited": "a request waited for its share of a turn",
    "overload_refusal": "an overloaded node refused a request",
    "held_calls": "a client held calls back because its window was full",
    "long_outage": "a call timed out while all nodes were down",
    "session_lost": "a client lost its session",
    "cancelled_call": "a program cancelled a task in the middle of its work",
    "all_permits_held": "a semaphore had as many holders as permits",
    "time_limit": "a consumer cancelled a job at its time limit",
    "memoized_result": "a memoized function returned what another client had computed",
    "quiet_renewal": "a leader held a quiet session's renewal back for a shared entry",
    "deadlock_victim": "a transaction was aborted to break a deadlock",
    "deadlock_in_block": "a nested block's wait failed to break a deadlock",
    "redelivery": "a message was delivered again",
    "dead_letter": "a message was dead-lettered",
    "suspect": "a message whose leases kept expiring was set apart",
    "sealed_body": "a leader read message bodies from its disk",
    "packed_record": "a node had packed the records of waiting or dead messages",
    "full_of_dead_letters": "a queue refused a put because its dead letters filled a node",
    "outranked_setting": "a configured setting outranked the one that a program passed",
    "swept_queue": "a queue was deleted on the condition that it was empty",
    "spared_queue": "a message kept its queue from a deletion on that condition",
    "job_cancelled": "a job was cancelled while workers served its queue",
    "job_moved": "such a job was given a new time",
    "job_modelled": "an operation on a queue was checked against the job model",
    "job_marked": "a leased job was cancelled or replaced",
    "handler_cancelled": "the cancellation of a running job reached its handler",
    "job_retried": "a job waited again with a new body",
    "job_snoozed": "a job was released with a delay",
    "group_concurrency": "a message group had several leases",
    "batch_finished": "the last part of a batch ended",
    "group_throttled": "a job waited for its group's `group_rate`",
    "rate_limit": "a queue leased at least half of what its `max_rate` allows",
    "producer_in_line": "a put was stored that had begun while other producers waited for room",
    "scheduled_run": "a worker got a run of a schedule",
    "runs_merged": "one run of a schedule stood for those of a long outage",
    "sealed_note": "a dead letter's reason had gone to disk",
    "body_compaction": "a sparse body file was rewritten",
    "body_repair": "a node copied a body file from its peers",
    "parked_consumer": "a leader had parked a waiting consumer",
    "consumer_woken": "a parked consumer was told of a message",
    "offer": "a worker that watches several queues was offered a message",
    "prefetched_job": "a long job began from a prefetch buffer",
    "taken": "a get had its messages in the response to its one request",
    "receiver_split": "some callers of a shared receiver were served before the others",
    "start_proposed": "a leader logged the start of a job in its worker's place",
    "topic_message": "a subscription brought a message that followed its last one",
    "topic_gap": "a subscription reported that it may have missed messages",
    "mixed_cache_modes": "one home held durable and volatile values",
    "external_store": "the external store accepted a cache write",
    "eviction": "a home evicted a value",
    "eviction_for_room": "a durable cache below its `max_bytes` evicted, because a node was full",
    "second_chance": "a home saw a read of a durable key that was near its eviction",
    "settings_refused": "a cache's settings were refused because a partition had its keys",
    "settings_repaired": "a cache with different settings in its partitions became durable",
    "settings_deleted": "a cache's settings were deleted in all partitions",
    "fence_deleted": "a fence was deleted",
    "event_forgotten": "a full table forgot an event that was set",
    "lock_request_repeated": "a lock request was repeated with its id",
    "grant_confirmed": "a client confirmed a lock that it had awaited in another's session",
    "timed_lock_outlasted": "a lock with a timeout was released after its session had ended",
    "deadlock_through_nesting": "a deadlock ran through a block or transaction around a wait",
    "near_hit": "a near cache served a read",
    "near_bypass": "a busy client read a cold key past its near cache",
    "head_reported": "a cache write reported the head of a large value",
    "bulk_write": "one operation set or deleted several cache keys",
    "expiry_kept": "a cache write that named a version kept the key's expiry",
    "count_repeated": "an addition to a bounded count was repeated with its id",
    "count_refused_by_read": "a bounded count refused an addition without a log entry",
    "paced_writes": "a busy client held writes back",
    "local_write": "a write-back cache took a write locally",
    "dirty_recall": "a home recalled a line, and its owner wrote it back",
    "dirty_lost": "a client could not write a dirty line back",
    "dirty_ttl": "a client read the TTL of a dirty line",
    "prefix_pages": "a listing by prefix took several pages",
    "lease_wait": "a write waited for the lease of a silent holder to expire",
    "revalidation": "a cacher served a line again after its lease had expired",
    "watched_change": "a watch yielded a key's new value",
    "missed_invalidation": "a write passed over a holder without a lease",
    "handover": "a new home took over from its predecessor in a planned transfer",
    "renounced_takeover": "a new home served early, because all holders renounced their leases",
    "values_handed_over": "a new home took over volatile values",
    "slow_volatile_write": "a volatile write completed over a slow link between nodes",
}

SAMPLE_S = 0.1


class NodePaths:
    """Samples the nodes for the paths that only they can show, and adds them to `reached`."""

    def __init__(self, cluster: Cluster, reached: set[str]) -> None:
        self._cluster = cluster
        self._reached = reached
        self._versions: dict[tuple[str, int, int], int] = {}

    def start(self) -> None:
        scheduler = self._cluster.scheduler
        for engine in engines_of(self._cluster.nodes):
            self._reached.update(self._of_node(engine))
        scheduler.at(scheduler.awake_s + SAMPLE_S, self.start)

    def finish(self) -> None:
        """Add the paths that the run's own counters show."""
        cluster = self._cluster
        nodes = (cluster.nodes | cluster.removed).values()
        counts = {
            "snapshot_transfer": cluster.checker.counts["installed"],
            "snapshot_resumed": cluster.checker.counts["resumed"],
            "rollback": cluster.checker.rollbacks_reported,
            "torn_write": sum(node.storage.torn for node in nodes),
            "corruption": cluster.noticed,
        }
        self._reached.update(path for path, count in counts.items() if count)

    def _of_node(self, engine: Engine) -> Iterator[str]:
        node = self._cluster.nodes[engine.identity.node]
        if engine.refusing is not None:
            yield "disk_full"
        meter = node._sockets.requests.meter
        if meter.waits.max_s:
            yield "request_waited"
        if meter.refused:
            yield "overload_refusal"
        raft: Any = engine.log
        if raft.snapshots.unloader.reloaded:
            yield "state_reloaded"
        if any(group.following.link is not None for group in raft.groups.values()):
            yield "hibernation"
        if any(link.silent and link.groups.tokens for link in raft.turn.links.values()):
            yield "hibernation_without_peer"
        if raft.turn.links and raft.turn.rest_end_us > raft.turn.beat_us:
            yield "rest"
        for group, replica in engine.replicas.items():
            version, key = replica.moment.cluster_version, (node.name, node.life, group)
            if replica.applied and self._versions.setdefault(key, version) < version:
                yield "version_upgrade"
            table: Any = replica.machines.get("queue")
            for queue in table.queues.values() if table is not None else ():
                if queue.redelivered:
                    yield "redelivery"
                if queue.store.dead:
                    yield "dead_letter"
                if queue.store.suspects or queue.store.suspects_held:
                    yield "suspect"
                store = queue.store
                if store.waiting._pages or store.delayed._pages or store.dead._pages:
                    yield "packed_record"
                if store.notes._pages:
                    yield "sealed_note"
            uses = table.shared.files.uses if table is not None else {}
            if any(use.file.number != number for number, use in uses.items()):
                yield "body_compaction"
        if any(engine.bodies.store.lacking_room(group) for group in raft.groups):
            yield "copy_waited_for_room"
        if engine.bodies.repair.repaired:
            yield "body_repair"
        sessions: Any = engine._plugins["session"]
        if sessions.reservations.reserved_bytes:
            yield "request_reserved"
        if sessions.reservations.waits:
            yield "reservation_waited"
        if any(request.operations[0].linger_us for request in sessions._keepalives._held):
            yield "quiet_renewal"
        queues: Any = engine._plugins["queue"]
        if any(dispatcher.parked.queues for dispatcher in queues._dispatchers.values()):
            yield "parked_consumer"
        if queues._disk.reader.cached_bytes:
            yield "sealed_body"
        plugin: Any = engine._plugins["mesi"]
        if plugin.cacher.counts["revalidated"]:
            yield "revalidation"
        if plugin.handovers.counts["handovers"] and plugin.cacher.counts["fills"]:
            yield "handover"
        if plugin.handovers.counts["values_handed_over"]:
            yield "values_handed_over"
        for home in plugin.homes.values():
            if home.serving and home.serving_at == home.takeover._earliest and home.machine.listed:
                yield "renounced_takeover"
            if any(holder.missed for holder in home.directory.holders.values()):
                yield "missed_invalidation"
            volatile = home.backend.volatile.machine
            if home.machine.size() and volatile.size():
                yield "mixed_cache_modes"
            if home.machine.evictions or volatile.evictions:
                yield "eviction"
            if ROOMY_CACHE.name in home.machine.evictions:
                yield "eviction_for_room"
            if any(one.candidates and one.candidates.read for one in home.machine.tables.values()):
                yield "second_chance"
            if home.invalidations.counts["lease_waits"]:
                yield "lease_wait"
            if home.writes.counts["recalls"] and home.writes.counts["write_backs"]:
                yield "dirty_recall"
