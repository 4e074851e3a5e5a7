"""Parses, validates and displays store URLs. No error or display form contains a password."""

from __future__ import annotations

import re
import ssl
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from redis.asyncio.connection import AbstractConnection, ConnectionPool
from redis.exceptions import RedisError

from . import redis_py

SENTINEL_SCHEMES = ("redis+sentinel://", "rediss+sentinel://")
SCHEMES = ("redis://", "rediss://", "unix://", *SENTINEL_SCHEMES)
SENTINEL_PORT = 26379

_ENCODE = "percent-encode special characters in a password"
_REFUSED_OPTIONS = {
    "read_from_replicas": "replicas can serve stale data",
    "load_balancing_strategy": "replicas can serve stale data",
    "decode_responses": "cache values are bytes",
}


class SentinelUrl(NamedTuple):
    """The plain URLs of the sentinels, and the parts of the primary's URL around its address."""

    sentinels: tuple[str, ...]
    service: str
    prefix: str
    suffix: str

    def primary(self, host: str, port: int) -> str:
        return f"{self.prefix}{f'[{host}]' if ':' in host else host}:{port}{self.suffix}"


def parse(text: str) -> tuple[str, ...]:
    """Split and validate a store setting without contacting a server. Raises `ValueError`."""
    parts = [text] if text.lower().startswith(SENTINEL_SCHEMES) else text.split(",")
    urls = tuple(re.sub(r"^[\w+]+", lambda s: s[0].lower(), url.strip()) for url in parts)
    if not all(url.startswith(SCHEMES) for url in urls):
        raise ValueError(
            "is neither embedded nor redis://HOST:PORT/DATABASE (rediss:// for TLS, unix://PATH, "
            "redis+sentinel://HOST:PORT/SERVICE; several nodes of a Redis Cluster with commas); "
            + _ENCODE
        )
    _check_redis_py(urls)
    secret = bool(re.search(r"\?.*(password|@)", text))
    if sentinel := parse_sentinel(urls[0]):
        for url in (*sentinel.sentinels, sentinel.primary("localhost", 1)):
            _validate(url, secret)
    elif any(url.startswith(SENTINEL_SCHEMES) for url in urls):
        raise ValueError("mixes Sentinel with other URLs; give one redis+sentinel:// URL")
    elif len({_validate(url, secret) for url in urls}) > 1:
        raise ValueError("names different databases, which could serve stale data; give one")
    return urls


def parse_sentinel(url: str) -> SentinelUrl | None:
    """None if the URL has another scheme."""
    if not url.startswith(SENTINEL_SCHEMES):
        return None
    match = re.fullmatch(r"(\w+)\+\w+://([^/?#]*@)?([^/?#@]+)/([^/?#@]+)(/\d*)?(?:\?(.*))?", url)
    hosts = [host.strip() for host in match[3].split(",")] if match else []
    if match is None or not all(hosts):
        raise ValueError(f"is not redis+sentinel://HOST:PORT,HOST:PORT/SERVICE/DATABASE; {_ENCODE}")
    scheme, user, _, service, database, query = match.groups("")
    options = dict(parse_qsl(query, keep_blank_values=True))
    own = {name: options.pop(f"sentinel_{name}", "") for name in ("username", "password")}
    own |= {name: value for name, value in options.items() if name.startswith("ssl_")}
    hosts = [host if re.search(r":\d+$", host) else f"{host}:{SENTINEL_PORT}" for host in hosts]
    return SentinelUrl(
        tuple(f"{scheme}://{host}?{urlencode(own)}" for host in hosts),
        unquote(service),
        f"{scheme}://{user}",
        f"{database}?{urlencode(options)}",
    )


def display(url: str) -> str:
    """A validated URL without its user, password and options other than `db`."""
    address, _, query = url.partition("#")[0].partition("?")
    database = re.search(r"(?:^|&)(db=\d+)(?:&|$)", query)
    return re.sub(r"(?<=://)[^/]*@", "", address) + (f"?{database[1]}" if database else "")


def database(url: str) -> int:
    """The database number of a validated URL."""
    sentinel = parse_sentinel(url)
    pool = ConnectionPool.from_url(sentinel.primary("localhost", 1) if sentinel else url)
    return int(pool.connection_kwargs.get("db", 0))


def _check_redis_py(urls: tuple[str, ...]) -> None:
    """Check the strictest requirement first, so that one upgrade is enough."""
    for requirement, applies in (
        (redis_py.TLS, any(url.startswith("rediss") for url in urls)),
        (redis_py.CLUSTER, len(urls) > 1),
        (redis_py.ANY_STORE, True),
    ):
        if applies and (problem := requirement.problem()):
            raise ValueError(f"cannot be used: {problem}")


def _validate(url: str, secret: bool) -> int:
    """Return the database number. Library errors are replaced, because they quote the URL.

    `secret`: what looks like an option's name may be part of a password.
    """
    try:
        parts = urlsplit(url)
        _ = parts.port, (parts.hostname or "").encode("idna")
    except ValueError:
        raise ValueError(f"has an invalid host or port; {_ENCODE}") from None
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    unix = parts.scheme == "unix"
    # An unencoded "/", "?" or "#" in a password moves the rest of it into a later part.
    in_path = parts.netloc and ("@/" if unix else "@") in parts.path
    if in_path or "@" in parts.fragment + "".join(options):
        raise ValueError(f"has an '@' after the host; {_ENCODE}")
    if unix and not (parts.path or options.get("path")):
        raise ValueError("has no socket path; write unix:///PATH")
    for name, reason in _REFUSED_OPTIONS.items():
        if options.get(name):
            raise ValueError(f"sets {name}, but {reason}; remove it")
    connection = _connection(url)
    if connection is None:
        address = url.partition("?")[0]
        alone = {name: f"{address}?{urlencode({name: value})}" for name, value in options.items()}
        named = [name for name in alone if not secret and _connection(alone[name]) is None]
        step = f"correct or remove {named[0]}" if named else f"check them, and {_ENCODE}"
        raise ValueError(f"has options that redis-py does not accept; {step}")
    if parts.scheme == "rediss":
        _load_tls_files({name: value for name, value in options.items() if value})
    if int(connection.db) < 0:
        raise ValueError("has a negative database number")
    return int(connection.db)


def _connection(url: str) -> AbstractConnection | None:
    """A connection that is not opened. None if redis-py does not accept the URL's options."""
    try:
        pool = ConnectionPool.from_url(url)
        return pool.connection_class(**pool.connection_kwargs)
    except (TypeError, ValueError, AttributeError, RedisError):
        return None


def _load_tls_files(options: dict[str, str]) -> None:
    """Raises `ValueError` now for what would fail at the first connection."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authorities = [options.get(f"ssl_ca_{name}") for name in ("certs", "path", "data")]
    try:
        if any(authorities):
            context.load_verify_locations(*authorities)
        if "ssl_certfile" in options or "ssl_keyfile" in options:
            certificate = options.get("ssl_certfile", "")
            password = options.get("ssl_password", "")  # With None, OpenSSL would prompt for it.
            context.load_cert_chain(certificate, options.get("ssl_keyfile"), password)
        if "ssl_ciphers" in options:
            context.set_ciphers(options["ssl_ciphers"])
    except OSError as error:
        raise ValueError(f"names a TLS file that cannot be loaded: {error.strerror}") from None
    except (TypeError, ValueError):
        raise ValueError("has an invalid ssl_ option; correct or remove it") from None
