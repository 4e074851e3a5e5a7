"""The measured and extrapolated parts of docs/sizing.md, and the README's number of clients."""

from collections.abc import Iterable
from statistics import median
from typing import Any

from results import Results, Run, number, spread, table

from coterie.bench.harness.figures import MEBIBYTE

BUDGET_CORES = 0.5
"""What the busiest node may use, so that it can take over from a node that fails."""
KINDS = {"get": "`get`", "set": "`set`", "put": "`put`", "lock": "Acquire + release"}
AGED_STEPS = {
    "Restarting a killed leader, until it is healthy": ("Its restart, until healthy",),
    "Refilling a lost disk": ("Refill of a lost disk",),
    "Saving a backup": ("Backup",),
    "Restoring it, and starting all nodes": ("Restore", "Start of all nodes, until healthy"),
}
"""Each row's title, and the times that the test records for it."""


def per_client(result: dict[str, Any], phase: str, field: str) -> float:
    return float((result[phase][field] - result["idle"][field]) / result["clients"])


def ms(seconds: Iterable[float]) -> str:
    return spread((1000 * one for one in seconds), "ms")


def client_kib(rounds: list[dict[str, Any]], phase: str) -> str:
    return spread((per_client(one, phase, "memory_bytes") / 1024 for one in rounds), "KiB")


def capacities(results: Results) -> list[float]:
    return [
        (BUDGET_CORES - one["idle"]["busiest_cores"]) / per_client(one, "reading", "busiest_cores")
        for one in results.rounds("fleet")
    ]


def reading_capacity(results: Results) -> str:
    return number(median(capacities(results)))


def clients(results: Results) -> str:
    rounds, fields = results.rounds("fleet"), ("nodes_cores", "busiest_cores", "clients_cores")
    rows = [("No clients", *(ms(one["idle"][field] for one in rounds) for field in fields[:2]), "")]
    for phase in ("quiet", "reading"):
        cells = (ms(per_client(one, phase, field) for one in rounds) for field in fields)
        rows.append((f"Each {phase} client", *cells))
    head = ("CPU per second", "Three nodes together", "The busiest node", "The client's process")
    return (
        f"{table(head, rows)}\n\n"
        f"A client with a near cache also takes {client_kib(rounds, 'reading')} in each node. "
        f"By extrapolation, the busiest node uses half a core with {spread(capacities(results))} "
        "reading clients."
    )


def crowd(results: Results) -> str:
    rounds = results.rounds("crowd")
    row = {
        "Three nodes together": spread((one["quiet"]["nodes_cores"] for one in rounds), "cores"),
        "The busiest node": spread((one["quiet"]["busiest_cores"] for one in rounds), "cores"),
        "Memory per client and node": client_kib(rounds, "quiet"),
        "Locks lost in all failovers": str(sum(one["lost_locks"] for one in rounds)),
    }
    return table(list(row), [list(row.values())])


def cost(run: Run, kind: str, field: str = "cpu_ms", unit: str = "ms") -> str:
    return spread((one["operations"][kind][field] for one in run.rounds), unit)


def operations(results: Results) -> str:
    loads = {
        "150 calls a second": results.runs("cost_paced")[0],
        "16 processes that call without a pause": results.runs("cost_processes")[0],
    }
    return table(
        ("Load", "`coterie bench …`", *KINDS.values()),
        (
            (title, f"`{run.command}`", *(cost(run, kind) for kind in KINDS))
            for title, run in loads.items()
        ),
    )


def batches(results: Results) -> str:
    runs = results.runs("cost_batches")
    head = ("Size", "`coterie bench …`", "CPU per `set`", "CPU per `put`", "Heap per durable key")
    rows = (
        (
            f"{run.rounds[0]['body_bytes']:,} bytes",
            f"`{run.command}`",
            cost(run, "set"),
            cost(run, "put"),
            spread((one["heap_bytes_per_key"] for one in run.rounds), "bytes"),
        )
        for run in runs
    )
    empty = spread((one["empty_heap_bytes"] / MEBIBYTE for one in runs[0].rounds), "MiB")
    return f"{table(head, rows)}\n\nAn empty node has {empty} of heap."


def more_nodes(results: Results) -> str:
    def row(run: Run) -> tuple[str, ...]:
        cells = (cost(run, kind, "busiest_cores", "") for kind in KINDS)
        return f"{run.rounds[0]['nodes']} nodes", *cells

    head = ("The busiest node's CPU in cores", *KINDS.values())
    return table(head, map(row, results.runs("cost_paced")))


def own_origin(results: Results, name: str) -> str:
    commit, machine = (results.origins[name][key] for key in ("commit", "machine"))
    if (commit, machine) == (results.commit, results.machine):
        return ""
    return f"\n\nThese figures were measured at commit {commit}, on {machine}."


def site(results: Results) -> str:
    rounds = results.rounds("site")
    causes = {"worker": "An idle worker, per second", "task": "A task with a result"}
    rows = (
        (title, *(ms(one[f"{cause} {nodes}"] for one in rounds) for nodes in ("all", "busiest")))
        for cause, title in causes.items()
    )
    worker, task = (number(median(one[f"{cause} busiest"] for one in rounds)) for cause in causes)
    times = "\N{MULTIPLICATION SIGN}"
    return (
        f"{table(('CPU', 'Three nodes together', 'The busiest node'), rows)}\n\n"
        f"So N workers and M tasks a second take about {worker} {times} N + {task} {times} M cores "
        f"of the busiest node.{own_origin(results, 'site')}"
    )


def aged(results: Results) -> str:
    rounds = results.rounds("aged")

    def figure(name: str, unit: str, divisor: int = 1) -> str:
        return spread((one[name] / divisor for one in rounds), unit)

    rows = (
        (title, spread((sum(one[part] for part in parts) for one in rounds), "s"))
        for title, parts in AGED_STEPS.items()
    )
    return (
        f"{table(('Step', 'Time'), rows)}\n\n"
        f"The load's slowest call takes {figure('slowest call', 's', 1000)}.\n"
        f"Each of three nodes takes up to {figure('memory per node', 'MiB')} of memory between the "
        f"steps, and {figure('peak memory per node', 'MiB')} at its peak.\n"
        f"It uses {figure('disk per node', 'GiB', 1024)} of disk, and a backup has "
        f"{figure('size', 'GiB', 1024)}.{own_origin(results, 'aged')}"
    )


PARTS = {
    "clients": clients,
    "crowd": crowd,
    "operations": operations,
    "site": site,
    "batches": batches,
    "aged": aged,
    "more_nodes": more_nodes,
    "reading_capacity": reading_capacity,
}
