"""The table of the sweep: which interface offers which features, and beside which peers."""

from __future__ import annotations

from typing import NamedTuple

from .features import FEATURES, Feature, Size


class Interface(NamedTuple):
    features: str
    """Keys of `FEATURES`. One that is followed by a dot and a size's label has only that size."""
    api: str
    """The module in `apis` and its class."""
    peer_api: str = ""
    """The same for the peers, if it differs."""
    is_async: bool = False
    needs: str = ""
    """Optional packages, separated by spaces, without which its rows are skipped."""
    rivals: tuple[str, ...] = ("redis",)
    is_volatile: bool = False
    """Whether coterie stores nothing, so that Redis writes no log either."""


CACHE = "get set delete incr get_many set_many delete_many"
MEMOIZE = "memoize_hit memoize_miss"
LOCKS = "lock shared_lock first_lock"
QUEUES = """put put_many get_ack consume groups delayed keyed_put find reschedule cancel
    cancel_group largest_groups"""
LIBRARY = f"{CACHE} cas {MEMOIZE} {LOCKS} semaphore {QUEUES} publish"
COMMANDS = """get set delete delete_many.1000 first_lock put put_many.1000 get_ack.100B
    keyed_put.100B find.100B reschedule cancel publish.100B"""
WINDOWS = "fixed_window moving_window sliding_window"

INTERFACES = {
    "sync": Interface(LIBRARY, "coterie.Coterie", "redis.Redis"),
    "async": Interface(LIBRARY, "coterie.Coterie", "redis.Redis", is_async=True),
    "http": Interface(f"{CACHE} cas {LOCKS} {QUEUES} publish", "http.Http", "redis.Redis"),
    "command": Interface(COMMANDS, "commands.CoterieCommand", "commands.RedisCommand"),
    "django": Interface(
        f"{CACHE} {MEMOIZE} session_create session_save", "django.Django", needs="django"
    ),
    "flask": Interface(f"{CACHE} {MEMOIZE}", "flask.Flask", needs="flask_caching"),
    "limits": Interface(WINDOWS, "limits.Limits", needs="limits"),
    "limits_async": Interface(WINDOWS, "limits.Limits", is_async=True, needs="limits"),
    "channels": Interface(
        "send publish",
        "channels.Channels",
        is_async=True,
        needs="channels_redis",
        is_volatile=True,
    ),
    "celery": Interface("task burst tenant_burst chord", "celery.Celery", needs="celery"),
    "dramatiq": Interface("task burst tenant_burst chord", "dramatiq.Dramatiq", needs="dramatiq"),
    "taskiq": Interface(
        "task burst tenant_burst", "taskiq.Taskiq", is_async=True, needs="taskiq_redis"
    ),
    "django_tasks": Interface(
        "task burst",
        "django_tasks.DjangoTasks",
        needs="django_tasks_rq django_tasks_db",
        rivals=("redis", "sqlite"),
    ),
}


class Cell(NamedTuple):
    interface: str
    feature: Feature
    size: Size


CELLS = {
    f"{interface}.{name}.{size.label}".rstrip("."): Cell(interface, FEATURES[name], size)
    for interface, offer in INTERFACES.items()
    for name, _, only in (word.partition(".") for word in offer.features.split())
    for size in FEATURES[name].sizes
    if only in ("", size.label)
}
"""The rows by their names, such as `http.set_many.1000` and `sync.lock`."""
