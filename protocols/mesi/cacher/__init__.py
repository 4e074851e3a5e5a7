"""The caching side of the protocol, which runs in every node and in clients' near caches."""

from .cacher import SILENT, Cacher

__all__ = ["SILENT", "Cacher"]
