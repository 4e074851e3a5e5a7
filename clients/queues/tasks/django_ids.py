"""What an id of `django.tasks` says. `contrib/django_tasks/ids.py` has the format, but importing it
would import Django."""

from __future__ import annotations

from hashlib import blake2b


def id_of_run(queue_name: str, schedule: str, due_at: float) -> str:
    """Return the id of a periodic task's run, which its body lacks."""
    run = _digest(f"{schedule}\0{due_at!r}")
    return f"{run[:12]}8{_digest(queue_name)[:3]}{run[12:28]}"


def _digest(text: str) -> str:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()
