"""Checks a request's Host, Origin and bearer token.

A foreign web page must not control a node through a visitor's browser. An allowlist of host names
prevents DNS rebinding, and a foreign Origin is rejected. The checks cover every method; in Ray
(CVE-2026-27482) and etcd (CVE-2018-1098) one method went unchecked.
"""

from __future__ import annotations

import hmac
import ipaddress
from collections.abc import Sequence
from functools import lru_cache

from ....protocols.users.rules import NODE, Rights, hash_token
from ...access.control import OUT_OF_DATE, AccessControl
from .errors import HttpError

BEARER = "bearer"


def host_of(authority: str) -> str:
    """Return the host of HOST[:PORT] in lower case without brackets, or "" if malformed."""
    if authority.startswith("["):
        host, bracket, port = authority[1:].partition("]")
        if not bracket or (port and not _is_port(port)):
            return ""
        return host.lower()
    host, colon, port = authority.partition(":")
    if colon and not _is_port(colon + port):
        return ""
    return host.lower().removesuffix(".")


def _is_port(text: str) -> bool:
    return text.startswith(":") and text[1:].isascii() and text[1:].isdigit()


@lru_cache(maxsize=64)
def host_is_allowed(authority: str, names: frozenset[str]) -> bool:
    """Accept localhost, a configured name, or an IP address (which cannot be rebound)."""
    host = host_of(authority)
    if host == "localhost" or host in names:
        return True
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def check_origin(hosts: Sequence[str], origins: Sequence[str], names: frozenset[str]) -> None:
    """Raise `HttpError` for a missing or unknown Host, or an Origin that differs from it."""
    if len(hosts) != 1 or not host_is_allowed(hosts[0], names):
        text = "this Host is not known; use an address, localhost, or a name given by --http-hosts"
        raise HttpError(403, "PermissionDenied", text)
    for origin in origins:
        scheme, _, authority = origin.partition("://")
        if scheme not in ("http", "https") or authority.lower() != hosts[0].lower():
            raise HttpError(403, "PermissionDenied", "cross-origin requests are not allowed")


def check_token(authorizations: Sequence[str], token: str) -> None:
    """Raise `HttpError` unless the bearer token is the node's own."""
    if not _matches(_bearer(authorizations), token):
        raise _unauthorized("the node's token", "--http-token, COTERIE_HTTP_TOKEN")


def authenticate(authorizations: Sequence[str], token: str, access: AccessControl) -> Rights:
    """Return the owner of the bearer token. `token` is the node's own, if any. Raises `HttpError`.

    Users are found by hash, so the time that the lookup takes reveals nothing about a token.
    """
    given = _bearer(authorizations)
    if token and _matches(given, token):
        return NODE
    if given and (rights := access.users.by_token.get(hash_token(given))) is not None:
        return rights
    if given and not access.is_current():
        raise HttpError(503, "Unavailable", OUT_OF_DATE.text)
    raise _unauthorized("a user's token", "coterie user add --token")


def _bearer(authorizations: Sequence[str]) -> str:
    scheme, _, given = (authorizations[0] if len(authorizations) == 1 else "").partition(" ")
    return given.strip() if scheme.lower() == BEARER else ""


def _matches(given: str, token: str) -> bool:
    return hmac.compare_digest(given.encode("utf-8", "replace"), token.encode())


def _unauthorized(what: str, source: str) -> HttpError:
    text = f"send {what}: 'Authorization: Bearer …' ({source})"
    return HttpError(401, "PermissionDenied", text, {"WWW-Authenticate": "Bearer"})
