"""A node's holders of memory fit into it together, and none is without a share."""

import ast
import contextlib
from pathlib import Path

import pytest

import coterie
from coterie.nodes.memory import shares as memory_shares
from coterie.nodes.memory.shares import (
    CONNECTIONS_BYTES,
    IDLE_BYTES,
    LEAST,
    MIB,
    MOST,
    Shares,
    pool_of,
    shares_of,
    state_limit,
)

ROOT = Path(coterie.__file__).resolve().parent
SIZES_MIB = [256, 257, 300, 384, 512, 768, *(1 << power for power in range(10, 17))]

LARGE_BYTES = 4 * MIB

POOL = "pool"
"""It is stored data, or a limit on that."""

IN_A_TURN = "turn"
"""It bounds one message or one step, whose memory is another holder's or is freed at once."""

NO_MEMORY = "none"

HOLDERS = {
    "bus/connections/loop_socket.py RECEIVE_BYTES": "requests",
    "bus/frame.py CLIENT_FRAME_BYTES": IN_A_TURN,
    "bus/frame.py PEER_FRAME_BYTES": IN_A_TURN,
    "bus/limits/publish_limit.py BACKLOG_BYTES": "publications",
    "bus/limits/publish_limit.py CHECK_BYTES": NO_MEMORY,
    "bus/limits/send_limit.py BACKLOG_BYTES": "unsent_output",
    "nodes/gateway/routes/cache_batches.py READ_BYTES_MAX": "http_batch_reads",
    "nodes/gateway/http/pacing.py BULK_IN_FLIGHT_BYTES": "http_uploads",
    "nodes/memory/upkeep.py HOLES_BYTES": NO_MEMORY,
    "nodes/server/gateway_loader.py SMALL_NODE_BYTES": NO_MEMORY,
    "nodes/memory/meter.py STACKS_BYTES": NO_MEMORY,
    "nodes/memory/machine.py UNTOUCHED_BYTES": NO_MEMORY,
    "protocols/plugin_hosting/state_size.py SMALL_BYTES": NO_MEMORY,
    "nodes/server/bulk_output.py turn_bytes": "unsent_output",
    "nodes/server/fair_queue.py unwritten_bytes": "requests",
    "nodes/server/housekeeping.py CACHE_BYTES": NO_MEMORY,
    "nodes/memory/budget.py FREE_STEP_BYTES": NO_MEMORY,
    "nodes/storage/room.py LOG_ROOM_BYTES": NO_MEMORY,
    "nodes/storage/snapshot_tasks.py WAITING_BYTES_MAX": "superseded_state",
    "nodes/storage/snapshots.py SYNC_BYTES": NO_MEMORY,
    "protocols/bodies/repair.py SERVED_BYTES_MAX": "replication",
    "protocols/bodies/settings.py unwritten_bytes": "unwritten_bodies",
    "protocols/mesi/home/external.py UNSAVED_BYTES_MAX": POOL,
    "protocols/mesi/messages.py VOLATILE_BYTES": POOL,
    "protocols/mesi/messages.py ENTRIES_BYTES": "waiting_output",
    "protocols/mesi/state/machine.py BYTES_MAX": POOL,
    "protocols/plugin.py RESPONSES_BYTES": "waiting_output",
    "protocols/queue/backlog/spilling.py file_bytes": "unwritten_bodies",
    "protocols/queue/quotas.py MEMORY_BYTES": POOL,
    "protocols/raft/settings.py replay_bytes": "superseded_state",
    "protocols/raft/settings.py snapshot_bytes": NO_MEMORY,
    "protocols/raft/settings.py tail_bytes": "log_tail",
    "protocols/raft/settings.py uncommitted_bytes": "requests",
    "protocols/raft/settings.py window_bytes": "replication",
    "protocols/replica/idempotency.py BYTES_MAX": "idempotency_records",
    "protocols/replica/snapshot.py ITEM_BYTES_MAX": IN_A_TURN,
    "protocols/replica/snapshot.py READABLE_BYTES_MAX": NO_MEMORY,
    "protocols/plugin_hosting/journal.py JOURNAL_BYTES": POOL,
    "protocols/plugin_hosting/round_trip.py MESSAGE_BYTES_MAX": IN_A_TURN,
    "protocols/topic/messages.py WINDOW_BYTES": "unsent_output",
}
"""The share that bounds what each large constant of a node allows."""


def large_constants(text):
    """Yield the names that are assigned at least `LARGE_BYTES`, and say that they are bytes."""
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            name = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
            if "bytes" in name.lower() and not name.endswith("_PER_S"):
                with contextlib.suppress(NameError, TypeError):
                    value = eval(ast.unparse(node.value), {"__builtins__": {}, "MIB": MIB})  # noqa: S307
                    if value >= LARGE_BYTES:
                        yield name


def node_sources():
    for top in ("bus", "nodes", "protocols"):
        for path in sorted((ROOT / top).rglob("*.py")):
            if path.name != Path(memory_shares.__file__).name:
                yield path.relative_to(ROOT).as_posix(), path.read_text()


@pytest.mark.parametrize("mib", SIZES_MIB)
@pytest.mark.parametrize("used", [0, 0.5, 0.9, 1])
def test_the_shares_and_the_stored_data_fit_into_the_node(mib, used):
    available = mib * MIB
    stored = int(used * pool_of(available))
    shares = shares_of(available, pool_of(available) - stored)
    assert IDLE_BYTES + CONNECTIONS_BYTES + stored + sum(shares) <= available
    assert all(least <= one <= most for least, one, most in zip(LEAST, shares, MOST, strict=True))


def test_a_large_machine_has_the_largest_shares_even_when_it_is_full():
    assert shares_of(36 << 30) == MOST
    assert shares_of(8 << 30, free=pool_of(8 << 30)) == MOST


def test_each_large_bound_belongs_to_a_share():
    found = {f"{path} {name}" for path, text in node_sources() for name in large_constants(text)}
    assert found == set(HOLDERS), (
        "give the new holder a share in memory/shares.py, and list it here"
    )
    assert set(HOLDERS.values()) <= {*Shares._fields, POOL, IN_A_TURN, NO_MEMORY}


def test_a_new_bound_is_noticed():
    text = "class Limits:\n    spool_bytes: int = 32 << 20\nSMALL_BYTES = 1024\nBYTES = 9 * MIB"
    assert set(large_constants(text)) == {"spool_bytes", "BYTES"}


@pytest.mark.parametrize(
    ("mib", "pool_mib"), [(224, 50), (256, 82), (384, 210), (520, 346), (1024, 781)]
)
def test_only_a_small_node_gives_up_some_of_its_pool(mib, pool_mib):
    assert pool_of(mib * MIB) // MIB == pool_mib


@pytest.mark.parametrize("mib", [208, 224, 255, 256, 384])
def test_a_small_node_keeps_memory_for_its_buffers_and_connections(mib):
    assert mib * MIB - state_limit(mib * MIB) >= sum(LEAST) + CONNECTIONS_BYTES


@pytest.mark.parametrize("mib", [128, 160, 192])
def test_a_node_far_too_small_may_still_hold_its_idle_process(mib):
    assert IDLE_BYTES < state_limit(mib * MIB) < mib * MIB
