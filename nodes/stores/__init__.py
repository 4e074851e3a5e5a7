"""External stores for cache values: Redis, and an in-memory model of it.

A store refuses tokens below the partition's fence and never lowers a version, so a write that
arrives late is harmless.
"""
