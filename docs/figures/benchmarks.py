"""The measured parts of docs/benchmarks.md, and the README's headline."""

from collections.abc import Iterable
from statistics import median

from results import Results, Row, Run, number, paired, spread, table

TITLES = {
    "get": "`get`",
    "get_tasks": "`get`, 64 tasks",
    "get_many": "`get_many` of 32",
    "get_many_tasks": "`get_many` of 32, 64 tasks",
    "set": "`set`, durable",
    "set_volatile": "`set`, volatile",
    "mix_volatile": "95 % reads, volatile, near cache",
    "mix_volatile_tasks": "The same with 64 tasks",
    "lock": "Acquire + release",
    "lock_tasks": "Acquire + release, 128 tasks",
    "consume": "One worker, no-op jobs",
    "put": "One blocking `put`",
    "queue": "Put + get + ack",
    "queue_tasks": "Put + get + ack, 64 tasks",
    "queue_latency": "Put to receipt at 500/s; lower is better",
    "get_processes": "`get`, 16 processes",
    "set_processes": "`set`, 16 processes",
    "put_processes": "`put`, 16 processes",
    "lock_processes": "Acquire + release, 16 processes",
    "django_get": "Django `cache.get`, hot key",
    "celery": "Celery, no-op tasks",
    "dramatiq": "Dramatiq, no-op tasks",
    "taskiq": "taskiq, no-op tasks",
    "group_send": "Channels, `group_send` to 1,000 channels",
}
SECURE_TITLES = {"window": "puts", "end_to_end": "messages from put to ack"}
HTTP_TITLES = {
    "messages": "Messages from put to ack",
    "get": "Cache reads",
    "set": "Cache writes, durable",
}


def origin(results: Results) -> str:
    return f"The figures were measured at commit {results.commit}, on {results.machine}."


def comparison(results: Results, names: Iterable[str], rivals: tuple[str, ...]) -> str:
    def cells(row: Row) -> list[str]:
        ours = spread(row.runs["coterie"], "" if row.unit == "per second" else row.unit)
        return [ours, *(spread(row.ratios(one)) if one in row.runs else "" for one in rivals)]

    rows = results.rows()
    return table(
        ("Workload", "NAME", "coterie", *(f"Ratio to {results.title(one)}" for one in rivals)),
        ((TITLES[name], f"`{name}`", *cells(rows[name])) for name in names),
    )


def queue_rows(results: Results) -> list[str]:
    rows = results.rows()
    return [name for name in TITLES if {"rabbitmq", "nats"} & {*rows[name].runs}]


def stores(results: Results) -> str:
    of_queues = queue_rows(results)
    names = [name for name in TITLES if name not in of_queues]
    return comparison(results, names, ("redis", "etcd"))


def queues(results: Results) -> str:
    return comparison(results, queue_rows(results), ("rabbitmq", "redis", "nats"))


def beside_rivals(results: Results) -> str:
    rows = results.rows()

    def span(rival: str, names: Iterable[str]) -> str:
        ratios = [median(rows[name].ratios(rival)) for name in names if rival in rows[name].runs]
        return f"{number(min(ratios))} to {number(max(ratios))}"

    single = ("get", "get_many", "set", "set_volatile", "lock", "put", "queue")
    tasks = [name for name in rows if name.endswith("_tasks")]
    return (
        "Depending on the operation, "
        f"one blocking caller gets {span('etcd', single)} times the rate of etcd, "
        f"{span('rabbitmq', single)} times that of RabbitMQ, and {span('redis', single)} times "
        "that of an unreplicated Redis that syncs each durable write to disk.\n"
        f"Concurrent calls are batched, so many asyncio tasks get {span('etcd', tasks)} times the "
        f"rate of etcd, and {span('redis', tasks)} times that of Redis."
    )


def figures(run: Run, field: str = "ops_per_s", **where: str) -> list[float]:
    """A field of the matching workloads of `bench queue`, `cache` or `http`, in each round."""
    workloads = (one for result in run.rounds for one in result["runs"])
    return [one[field] for one in workloads if where.items() <= one.items()]


def targets(results: Results) -> str:
    cache = results.runs("cache_modes")[0]
    local = f"{100 * median(figures(cache, 'hit_rate')):.0f} % served from the process's own copies"
    locks = [result["http"]["ops_per_s"] for result in results.rounds("http")]
    rows = (
        ("Lock operations over HTTP", 2_500, locks),
        ("Messages put into a queue", 15_000, figures(results.runs("window")[0])),
        ("Messages put, received and acked", 15_000, figures(results.runs("end_to_end")[0])),
        (f"Operations on a replicated cache, {local}", 100_000, figures(cache, mode="durable")),
        (f"Operations on a memory-only cache, {local}", 100_000, figures(cache, mode="volatile")),
    )
    return table(
        ("Per second", "Target", "Median (range)"),
        ((title, f"{target:,}", spread(rates)) for title, target, rates in rows),
    )


def one_leader(results: Results) -> str:
    return spread(figures(results.runs("cache_modes")[1]))


def secure(results: Results) -> str:
    def ratio(name: str) -> str:
        plain, with_keys = results.runs(name)
        return spread(paired(figures(with_keys), figures(plain)))

    return ", and ".join(f"{ratio(name)} for {title}" for name, title in SECURE_TITLES.items())


def http(results: Results) -> str:
    [run] = results.runs("http")

    def row(name: str, title: str) -> tuple[str, ...]:
        rates = (spread(figures(run, name=one)) for one in (name, f"{name}_100"))
        return title, f"`{name}`, `{name}_100`", *rates

    head = ("Per second", "NAME", "Singly", "In batches of 100")
    return table(head, (row(name, title) for name, title in HTTP_TITLES.items()))


def failover(results: Results) -> str:
    lock, queue, cache = (
        spread((result["task_gap_ms"]["max"] / 1000 for result in run.rounds), "s")
        for run in results.runs("failover")
    )
    idle = results.runs("failover")[0].rounds[0].get("idle_near_caches")
    beside = f" while {idle:,} idle clients hold cached copies" if idle else ""
    return (
        f"When a leader's process crashes{beside}, locks pause for {lock}, queues for {queue} and "
        f"caches for {cache}. Clients retry by themselves."
    )


def jobs(results: Results) -> str:
    rounds = results.rounds("jobs")
    first, place = rounds[0], max(result["quiet_place"] for result in rounds)

    def row(name: str) -> tuple[str, ...]:
        timings = [result["calls"][name] for result in rounds]
        times = (spread((one[field] for one in timings), "ms") for field in ("short_ms", "long_ms"))
        return f"`{name}`", *times, spread(one["ratio"] for one in timings)

    head = ("Call", f"{first['short']:,} jobs", f"{first['long']:,} jobs", "Ratio")
    return (
        f"{table(head, map(row, first['calls']))}\n\n"
        f"With three ready jobs in each of the {first['groups']:,} groups, "
        f"a further tenant's only job started as number {place:,} at the latest."
    )


PARTS = {
    "origin": origin,
    "targets": targets,
    "one_leader": one_leader,
    "secure": secure,
    "stores": stores,
    "queues": queues,
    "beside_rivals": beside_rivals,
    "http": http,
    "failover": failover,
    "jobs": jobs,
}
