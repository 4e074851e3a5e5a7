"""Lets hours pass for stored keys, by shortening their TTLs."""

from __future__ import annotations

import redis

import coterie


def age_cache(cache: coterie.Cache, seconds: float) -> None:
    for key in list(cache):
        left_s = cache.ttl(key)
        if left_s is not None and left_s > seconds:
            cache.touch(key, left_s - seconds)
        elif left_s is not None:
            cache.delete(key)


def age_redis(client: redis.Redis, seconds: float) -> None:
    for key in client.keys("*"):
        if (left_ms := client.pttl(key)) >= 0:
            client.pexpire(key, left_ms - round(seconds * 1000))
