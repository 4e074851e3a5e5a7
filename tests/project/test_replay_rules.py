"""The rules for old log entries are a closed list. A newer change belongs in `features.py`.

`compat/test_recorded_logs.py` shows that stored data depends on each of them.
"""

import re
from collections import Counter

from support.recorded_logs.rule_uses import PACKAGES, RULES, old_fields, uses
from support.releases import ROOT

CLOSED_LIST = {
    "REAL_TIME": (2, {"plugin.py": 1}),
    "POISON_ISOLATION": (3, {"queue/state/settling.py": 2}),
    "CHECKED_DROP_OLDEST": (3, {"queue/state/overflow.py": 1}),
    "TTL_ENDS_DELAY": (3, {"queue/state/requeueing.py": 1}),
    "FORGOTTEN_PRIMITIVES": (3, {"coordination/names.py": 1}),
    "DEAD_LETTER_TIMES": (4, {"queue/state/dead_letters.py": 1}),
    "VICTIMS_KEEP_LOCKS": (6, {"lock/resolver.py": 1}),
    "REPORTED_VERSION": (6, {"session/machine.py": 1}),
    "REMOVABLE_PLUGINS": (
        6,
        {
            "plugin_hosting/hosted_machine.py": 1,
            "plugin_hosting/instance.py": 1,
            "plugin_hosting/replica_plugins.py": 4,
            "replica/migrations.py": 1,
            "replica/replica.py": 2,
            "versions.py": 1,
        },
    ),
    "CHECKED_RESULTS": (6, {"plugin_hosting/hosted_machine.py": 1}),
    "FAILURE_CAUSES": (6, {"queue/state/settling.py": 2}),
    "QUEUE_ACTIVITY": (
        6,
        {
            "queue/state/expiring.py": 1,
            "queue/state/leasing.py": 1,
            "queue/state/outcomes.py": 1,
            "queue/state/settling.py": 2,
        },
    ),
    "ONLY_FAILURE_COUNTS": (7, {"queue/state/outcomes.py": 1}),
    "RESERVES": (
        7,
        {
            "coordination/names.py": 1,
            "coordination/primitives.py": 2,
            "coordination/table.py": 1,
            "lock/table.py": 1,
            "mesi/state/machine.py": 3,
            "queue/state/table.py": 1,
            "session/machine.py": 1,
            "users/table.py": 1,
        },
    ),
    "REPORTED_HEADS": (7, {"mesi/state/machine.py": 1}),
    "MASS_EXPIRY": (7, {"queue/state/leasing.py": 1}),
    "DEAD_LETTER_NOTES": (7, {"queue/state/dead_letters.py": 1}),
    "SMALL_DEADLINES": (7, {"mesi/state/machine.py": 1}),
    "CHECKSUMS": (7, {"plugin_hosting/instance.py": 1, "plugin_hosting/replica_plugins.py": 1}),
    "PLUGIN_JOURNALS": (
        8,
        {
            "plugin_hosting/hosted_machine.py": 1,
            "plugin_hosting/instance.py": 1,
            "plugin_hosting/replica_plugins.py": 1,
            "plugin_hosting/saving.py": 1,
            "replica/replica.py": 3,
        },
    ),
    "KEPT_DEAD_LETTERS": (8, {"queue/state/dead_letters.py": 1}),
    "PUT_VARIANTS": (8, {"replica/idempotency.py": 1}),
    "ROOM_FOR_MOVES": (9, {"placement/machine.py": 1}),
    "COUNTS": (10, {"mesi/state/machine.py": 1}),
    "LOCK_REQUEST_IDS": (10, {"lock/table.py": 1}),
    "DELAYED_RELEASE": (10, {"queue/state/settling.py": 1}),
    "TURNS": (10, {"queue/state/leasing.py": 1, "queue/state/requeueing.py": 1}),
}
"""For each rule, its cluster version and how often each file of `protocols/` tests it."""

OMITTED_FIELDS = {
    "coordination.SetEvent": "durable kept",
    "lock.Acquire": "request_id",
    "lock.ForceRelease": "token",
    "mesi.Cas": "any_version keeps_expiry",
    "mesi.GetSettings": "or_room",
    "mesi.Increment": "ttl_us must_exist",
    "mesi.Resolve": "head",
    "mesi.Written": "head",
    "placement.AddMember": "key",
    "placement.RecordDead": "unreplaced replacements",
    "queue.Configure": "dead_retention_us",
    "queue.Declare": "dead_retention_us",
    "queue.DeleteQueue": "if_empty",
    "queue.Expire": "workers",
    "queue.GetStats": "limit",
    "queue.Lease": "no_fresh",
    "queue.Peek": "retrying delayed leases soonest after id key started newest",
    "queue.Purge": "dead",
    "queue.Put": "expects key replaces leaves leaves_bytes",
    "queue.Take": "expects",
    "queue.WatchCondition": "ticket",
    "session.KeepAliveRequest": "linger_us",
    "session.SessionOpened": "cluster_version",
    "topic.Publish": "keys",
}
"""Version 10 encodes these only if they differ from their defaults."""

OTHER_WAYS = re.compile(r"migration\.rules\b|import rules as|\.supports\(\d")
"""They would hide a use from `uses`."""


def test_the_rules_and_their_users_are_fixed():
    found = {rule: (version, Counter()) for rule, version in RULES.items()}
    for use in uses():
        found[use.rule][1][use.file.removeprefix("protocols/")] += 1
    assert found == CLOSED_LIST


def test_a_rule_is_always_named_through_its_module():
    files = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    assert not [path for path in files if OTHER_WAYS.search(path.read_text())]


def test_the_omitted_fields_are_fixed():
    found = {}
    for kind, field in old_fields():
        protocol = kind.__module__.split(".")[2]
        found.setdefault(f"{protocol}.{kind.__name__}", []).append(field)
    assert found == {name: fields.split() for name, fields in OMITTED_FIELDS.items()}
