# mypy: disable-error-code="import-untyped"
"""Django's cache and its cached sessions. The peer is Django's own Redis backend."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial
from typing import Any

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches

from .base import Api


class Django(Api):
    """Data is prepared through a second alias, so that it is in no near cache before it is read."""

    backend: Any = cache

    async def open(self) -> Api:
        if not settings.configured:
            default: dict[str, Any] = {"LOCATION": self.site.url}
            if self.site.is_ours:
                default["BACKEND"] = "coterie.clients.contrib.django.CoterieCache"
                plain = default | {"OPTIONS": {"NEAR": 0}}
            else:
                default["BACKEND"] = "django.core.cache.backends.redis.RedisCache"
                plain = default
            aliases = {"default": default, "plain": plain}
            settings.configure(CACHES=aliases, SECRET_KEY=secrets.token_hex())
        other = Django(self.site, self.is_async, self.stack)
        other.backend = caches["plain"]
        return other

    def __getattr__(self, name: str) -> Any:
        """The features' cache calls are those of Django's cache."""
        return getattr(self.backend, name)

    def incr(self, key: str) -> Any:
        try:
            return self.backend.incr(key)
        except ValueError:  # It creates no key.
            self.backend.set(key, 1)
            return 1

    def memoized(self, function: Callable[[str], bytes]) -> Any:
        return lambda key: self.backend.get_or_set(key, partial(function, key))

    def save_session(self, key: str | None, value: bytes) -> Any:
        """Load the session, or create one if `key` is None, and change it. Return its key."""
        session = SessionStore(key)
        session["value"] = value
        session.save()
        return session.session_key

    def pop_session(self, key: str) -> Any:
        session = SessionStore(key)
        value = session["value"]
        session.delete()
        return value
