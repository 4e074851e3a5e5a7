"""What an id of `django.tasks` says. `contrib/django_tasks/ids.py` has the format, but importing it
would import Django."""

from __future__ import annotations

import re
from hashlib import blake2b

_FORMAT = re.compile("[0-9a-f]{32}")
_FLAGS_WITH_KEY = "abef"


def normalized(text: str) -> str | None:
    """Return the id that a text means, if any. A column for UUIDs adds dashes."""
    compact = text.replace("-", "").lower()
    return compact if _FORMAT.fullmatch(compact) else None


def message_key(task_id: str) -> str:
    return task_id[16:] if task_id[12] in _FLAGS_WITH_KEY else task_id


def id_of_run(queue_name: str, schedule: str, due_at: float) -> str:
    """Return the id of a periodic task's run, which its body lacks."""
    run = _digest(f"{schedule}\0{due_at!r}")
    return f"{run[:12]}8{_digest(queue_name)[:3]}{run[12:28]}"


def _digest(text: str) -> str:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()
