"""Warns a Django site that keeps its sessions only in a volatile cache."""

from __future__ import annotations

import functools
import logging
from importlib import import_module
from typing import Any

from django.conf import settings  # type: ignore[import-untyped]
from django.core import checks  # type: ignore[import-untyped]
from django.utils.module_loading import import_string  # type: ignore[import-untyped]

from ...bus.signals import reraise_if_from_signal

CHECK_ID = "coterie.W001"
ENGINES = "django.contrib.sessions.backends."
HINT = (
    "Point SESSION_CACHE_ALIAS at a cache with 'OPTIONS': {'DURABLE': True}, or use the cached_db "
    "session engine."
)


def check_sessions(backend: type, **_: Any) -> list[Any]:
    """A system check. `backend` is our cache backend's class."""
    alias = settings.SESSION_CACHE_ALIAS
    config = settings.CACHES.get(alias, {})
    options = {name.lower(): value for name, value in config.get("OPTIONS", {}).items()}
    if options.get("durable") or not _keeps_sessions_in(config.get("BACKEND", ""), backend):
        return []
    text = (
        f"Sessions are kept only in the volatile cache {alias!r}, so a crash of one of three "
        "nodes logs out a third of the users."
    )
    return [checks.Warning(text, hint=HINT, id=CHECK_ID)]


def _keeps_sessions_in(path: str, backend: type) -> bool:
    engine, in_cache = settings.SESSION_ENGINE, ENGINES + "cache"
    if engine.startswith(ENGINES) and engine != in_cache:
        return False
    try:
        store, cache_store = (
            import_module(engine).SessionStore,
            import_module(in_cache).SessionStore,
        )
        return issubclass(store, cache_store) and issubclass(import_string(path), backend)
    except Exception as error:  # It may be too early for these imports. Django reports a bad one.
        reraise_if_from_signal(error)
        return False


@functools.cache
def log_once(backend: type) -> None:
    """A production server runs no system checks."""
    for warning in check_sessions(backend):
        if not warning.is_silenced():
            logging.getLogger("coterie.django").warning("%s %s (%s)", warning.msg, HINT, CHECK_ID)
