"""A task's id, which says where its message is. So a waiting task needs no record.

An id has 32 hex digits, and fits a column for UUIDs:

| Digits | Content |
|---|---|
| 12 | random |
| 1 | flags, in the place of a UUID's version. Release 0.8 wrote random UUIDs, which have none |
| 3 | a digest of the queue's name |
| 16 | a digest of the task's key. Without one, 4 name the database of its row, and 12 are random |
"""

from __future__ import annotations

import re
import secrets
from hashlib import blake2b

_LOCATES, _HAS_KEY, _IN_OUTBOX = 8, 2, 1
_FORMAT = re.compile("[0-9a-f]{32}")


def digest(text: str, digits: int) -> str:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()[:digits]


def key_digest(backend: str, path: str, key: str) -> str:
    """The key of a task's message. Two functions may use the same key, and never meet."""
    return digest(f"{backend}\0{path}\0{key}", 16)


def new_id(queue_name: str, message_key: str, *, is_in_outbox: bool, database: str = "") -> str:
    flags = (_HAS_KEY if message_key else 0) | (_IN_OUTBOX if is_in_outbox else 0)
    last = message_key or digest(database, 4) + secrets.token_hex(6)
    return _join(secrets.token_hex(6), flags, queue_name, last)


def names_database(subject: str, database: str) -> bool:
    """Whether a task without a key was enqueued in a transaction of this database."""
    return subject[3:7] == digest(database, 4)


def _join(first: str, flags: int, queue_name: str, last: str) -> str:
    return f"{first}{_LOCATES | flags:x}{queue_tag(queue_name)}{last}"


def normalized(given: object) -> str:
    """Return the id that a caller means. A column for UUIDs adds dashes."""
    compact = str(given).replace("-", "").lower()
    return compact if is_valid(compact) else str(given)


def is_valid(task_id: str) -> bool:
    return bool(_FORMAT.fullmatch(task_id))


def subject(task_id: str) -> str:
    """The queue's tag and the key's digest, which the tasks with one key share."""
    return task_id[13:]


def queue_tag(queue_name: str) -> str:
    return digest(queue_name, 3)


def queue_tag_in(task_id: str) -> str | None:
    return task_id[13:16] if _has(task_id, _LOCATES) else None


def may_have_row(task_id: str) -> bool:
    """Whether the task was enqueued in a transaction."""
    return _has(task_id, _LOCATES | _IN_OUTBOX)


def has_key(task_id: str) -> bool:
    return _has(task_id, _LOCATES | _HAS_KEY)


def message_key(task_id: str) -> str:
    """The key of the task's message."""
    return task_id[16:] if has_key(task_id) else task_id


def _has(task_id: str, flags: int) -> bool:
    return is_valid(task_id) and int(task_id[12], 16) & flags == flags
