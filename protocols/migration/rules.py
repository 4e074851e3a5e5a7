"""The rules that changed what a log entry does, each with the cluster version that brought it.

An entry is always applied under the version at which it was written, so replay must know them all.
Test one with `Moment.supports`. The list is closed: newer changes belong in `features.py`.
"""

# Cluster version 2

REAL_TIME = 2
"""TTLs and delays count outages, and an overdue item is gone before an entry removes it."""

# Cluster version 3

POISON_ISOLATION = 3
"""A message that is suspected of killing workers is delivered apart from others."""
CHECKED_DROP_OLDEST = 3
"""A put drops the oldest messages only if it then fits."""
TTL_ENDS_DELAY = 3
"""A message's TTL also ends its delay."""
FORGOTTEN_PRIMITIVES = 3
"""At a limit of primitives, the idle ones are forgotten."""

# Cluster version 4

DEAD_LETTER_TIMES = 4
"""A dead letter records when it died, for its queue's retention."""

# Cluster version 6

VICTIMS_KEEP_LOCKS = 6
"""A deadlock victim that is not a transaction loses only its wait."""
REPORTED_VERSION = 6
"""A new session learns the cluster version."""
REMOVABLE_PLUGINS = 6
"""No other state depends on that of a third-party plugin; see `replica/hosting.py`."""
CHECKED_RESULTS = 6
"""A window stores a third-party result as a client would decode it, or else a failure."""
FAILURE_CAUSES = 6
"""A message keeps the cause of its last failed delivery."""
QUEUE_ACTIVITY = 6
"""A queue records when its running jobs began, and counts its failed deliveries."""

# Cluster version 7

ONLY_FAILURE_COUNTS = 7
"""A queue's snapshot has the count of its failed deliveries, and no judgement of them."""
RESERVES = 7
"""Tables of names have a reserve, and a node reports a lack of memory for caches."""
REPORTED_HEADS = 7
"""A durable cache write says if it found the head of a large value."""
MASS_EXPIRY = 7
"""A lease removes only a few expired messages if there are very many."""
DEAD_LETTER_NOTES = 7
"""The long reason of a dead letter can go to a body file."""
SMALL_DEADLINES = 7
"""A TTL counts 20 bytes towards a durable cache's `max_bytes`, and no longer 350."""
CHECKSUMS = 7
"""The log records what a third-party plugin's entries did; see `plugin_hosting/checksums.py`."""

# Cluster version 8

PLUGIN_JOURNALS = 8
"""A third-party plugin is saved, compared and resynced alone; see `plugin_hosting/journal.py`."""
KEPT_DEAD_LETTERS = 8
"""A queue no longer drops its oldest dead letters beyond `DEAD_MAX`."""
PUT_VARIANTS = 8
"""Puts with one idempotency key and different options are different requests."""

# Cluster version 9

ROOM_FOR_MOVES = 9
"""A partition moves only to a node that has room for it; see `placement/occupancy.py`."""

# Cluster version 10

COUNTS = 10
"""A `Resolve` of the kind `TALLIED` carries the result of a `Count`."""
LOCK_REQUEST_IDS = 10
"""An `Acquire` with `once` shares its claim only with those that have the same `request_id`."""
DELAYED_RELEASE = 10
"""A `Settlement` that releases a message can delay it."""
TURNS = 10
"""Message groups take turns, and a delayed message ranks by when it came due."""
