"""Lists the keys of a cache that start with a prefix.

A home lists its keys in order, so those with a prefix are one range. The cursor starts just before
that range and leaves the partition at the first key after it. The position is a key, which any
later home can continue from.
"""

from __future__ import annotations

from ....protocols.checking import NAME_BYTES_MAX
from ....protocols.mesi.messages import READS_MAX, KeyList, ListKeys

FIRST_PAGE_KEYS, PAGE_GROWTH = 64, 4
"""With a prefix, pages start small, because the last one runs past the range."""

_ABOVE_ANY_SUFFIX = "\U0010ffff" * (NAME_BYTES_MAX // 4 + 1)


class KeyCursor:
    """Send `request` to partition `group` and pass the response to `advance`, until `group` is
    past the last partition to list. With `few`, the caller will probably stop early."""

    def __init__(self, cache: str, prefix: str = "", group: int = 1, few: bool = False) -> None:
        self._prefix = prefix
        self._first = ListKeys(
            cache, _before(prefix), FIRST_PAGE_KEYS if prefix or few else READS_MAX
        )
        self.group = group
        self.request = self._first

    def advance(self, page: KeyList) -> tuple[str, ...]:
        """Move past a page and return its matching keys."""
        keys = tuple(key for key in page.keys if key.startswith(self._prefix))
        if page.more and keys and len(keys) == len(page.keys):
            count = min(self.request.count * PAGE_GROWTH, READS_MAX)
            self.request = ListKeys(self.request.cache, keys[-1], count)
        else:
            self.group, self.request = self.group + 1, self._first
        return keys


def _before(prefix: str) -> str:
    """Return a string below `prefix`, with no valid key between the two."""
    if not prefix:
        return ""
    last = ord(prefix[-1])
    previous = 0xD7FF if last == 0xE000 else last - 1  # UTF-8 has no surrogates.
    return prefix[:-1] + chr(previous) + _ABOVE_ANY_SUFFIX
