"""Derives the cluster's client id (the principal) from an HTTP session's secret id.

The principal is a 64-bit hash of the 128-bit secret. Any node can therefore serve any session
without a lookup table, and the cluster's frames and disks do not reveal the secret.

With an Idempotency-Key, the secret is derived from the key and the bearer token, so a retry at any
node gets the same session.
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import blake2b

ID_BYTES = 16
ID = re.compile(r"[0-9a-f]{32}")


def client_of(session: str) -> int:
    """Return the principal of a session id, or 0 if the id is malformed."""
    return _hash(session) if ID.fullmatch(session) else 0


@lru_cache(maxsize=1_024)
def _hash(session: str) -> int:
    digest = blake2b(bytes.fromhex(session), digest_size=8, person=b"coterie-client").digest()
    return int.from_bytes(digest, "big") or 1


def from_key(key: str, path: str, secret: str) -> str:
    """Derive a session id from an Idempotency-Key. `secret` is the bearer token, if any."""
    secret_key = blake2b(secret.encode(), digest_size=32).digest()
    text = f"{path}\0{key}".encode("utf-8", "surrogateescape")
    return blake2b(
        text, digest_size=ID_BYTES, key=secret_key, person=b"coterie-session"
    ).hexdigest()
