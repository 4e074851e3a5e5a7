"""Flask-Caching. The peer is its own Redis backend."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import flask
from flask_caching import Cache

from .base import Api


class Flask(Api):
    """Data is prepared through a second cache, so that it is in no near cache before it is read."""

    cache: Any

    async def open(self) -> Api:
        app, other = flask.Flask(__name__), Flask(self.site, self.is_async, self.stack)
        if self.site.is_ours:
            backend = "coterie.clients.contrib.flask.CoterieCache"
            config: dict[str, Any] = {"CACHE_TYPE": backend, "CACHE_COTERIE_URL": self.site.url}
            plain = config | {"CACHE_OPTIONS": {"near": 0}}
        else:
            config = plain = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": self.site.url}
        self.cache, other.cache = Cache(app, config=config), Cache(app, config=plain)
        self.stack.enter_context(app.app_context())
        return other

    def __getattr__(self, name: str) -> Any:
        """Flask-Caching's `get`, `set`, `delete` and `set_many` are those of the features."""
        return getattr(vars(self)["cache"], name)

    def incr(self, key: str) -> Any:
        return self.cache.cache.inc(key)

    def get_many(self, keys: list[str]) -> Any:
        return self.cache.get_dict(*keys)

    def delete_many(self, keys: list[str]) -> None:
        self.cache.delete_many(*keys)

    def memoized(self, function: Callable[[str], bytes]) -> Any:
        return self.cache.memoize()(function)
