"""The table of docs/limits.md, from the catalog of limits and the constants that enforce them."""

from coterie.protocols.coordination.table import DURABLE_EVENTS_MAX, FENCES_MAX, PRIMITIVES_MAX
from coterie.protocols.limits import catalog
from coterie.protocols.limits.admission import PREFIX_DIVISOR
from coterie.protocols.lock.table import LOCKS_MAX
from coterie.protocols.mesi.state.machine import BYTES_MAX
from coterie.protocols.mesi.state.settings import SETTINGS_MAX
from coterie.protocols.queue.state.records import QUEUES_MAX
from coterie.protocols.session.machine import SESSIONS_MAX
from coterie.protocols.topic.feeds import SUBSCRIPTIONS_MAX
from coterie.protocols.users.table import USERS_MAX

from .tables import table, with_code

FIXED = {
    catalog.CACHE_PARTITION: BYTES_MAX,
    catalog.QUEUES: QUEUES_MAX,
    catalog.CACHE_SETTINGS: SETTINGS_MAX,
    catalog.FENCES: FENCES_MAX,
    catalog.DURABLE_EVENTS: DURABLE_EVENTS_MAX,
    catalog.PRIMITIVES: PRIMITIVES_MAX,
    catalog.LOCKS: LOCKS_MAX,
    catalog.SESSIONS: SESSIONS_MAX,
    catalog.SUBSCRIPTIONS: SUBSCRIPTIONS_MAX,
    catalog.USERS: USERS_MAX,
}
"""A test compares these with the limits that a node reports."""

OF_THE_MACHINE = {
    catalog.MEMORY: "most of the node's [memory](sizing.md#memory)",
    catalog.QUEUE_MEMORY: "the setting, or else what `memory` leaves",
    catalog.QUEUE_DISK: "the free disk space, less a margin",
    catalog.CACHE_MEMORY: "the setting, or else what `memory` leaves",
}


def size(limit: catalog.Limit) -> str:
    if limit in OF_THE_MACHINE:
        return OF_THE_MACHINE[limit]
    return f"{FIXED[limit] / 2**30:g} GiB" if limit.resource else f"{FIXED[limit]:,}"


def reference() -> str:
    limits = [one for one in vars(catalog).values() if isinstance(one, catalog.Limit)]
    rows = ((f"`{one.name}`", one.subject, size(one), with_code(one.step)) for one in limits)
    return "\n\n".join(
        (
            table(("Limit", "Counts", "Size", "To make room"), rows),
            f"From {100 * catalog.WARNING_SHARE:g} % of a limit, `coterie status`, the dashboard"
            " and the alert `CoterieLimitNear` warn."
            " Except for `memory`, they name its largest user.",
            f"Each limit has a *reserve* of up to 1/{catalog.RESERVE_DIVISOR} of its size, which"
            " only small users may take, so a program that fills a limit cannot lock out the"
            " others."
            f" A queue or cache is small if it holds at most {catalog.ALLOWANCE_BYTES / 2**20:g}"
            f" MiB and 1/{catalog.ALLOWANCE_DIVISOR} of the limit, and the small ones with its"
            f" prefix hold at most 1/{PREFIX_DIVISOR} of the reserve."
            " Once small users have used up the reserve, they are refused too.",
        )
    )
