"""A version of redis-py that is unsafe for the store is refused, with the reason."""

import asyncio

import pytest
import redis

from coterie.nodes.stores import connector
from coterie.nodes.stores.urls import parse


@pytest.mark.parametrize(
    ("url", "unsafe", "safe", "reason"),
    [
        ("redis://h", "5.0.0", "5.0.1", "lack calls"),
        ("unix:///r.sock", "4.6.0", "5.2.1", "lack calls"),
        ("redis+sentinel://a,b/main", "4.6.0", "5.0.1", "lack calls"),
        ("redis://a,redis://b", "5.3.1", "6.0.0", "resend a write"),
        ("rediss://h", "8.1.0", "8.2.0", "stalls the node"),
        ("REDISS+sentinel://a/main", "6.4.0", "10.0.0b1", "stalls the node"),
        ("redis://a,rediss://b", "4.6.0", "8.2.1", "'redis>=8.2'"),
    ],
)
def test_each_kind_of_url_has_an_oldest_version(url, unsafe, safe, reason, monkeypatch):
    monkeypatch.setattr(redis, "__version__", safe)
    assert parse(url)
    monkeypatch.setattr(redis, "__version__", unsafe)
    with pytest.raises(ValueError, match=f"{unsafe} is installed.*{reason}"):
        parse(url)


def test_a_cluster_behind_one_url_is_refused_on_connecting(monkeypatch):
    async def inspect(url):
        return connector._Server(url, "cluster", True, url)

    monkeypatch.setattr(redis, "__version__", "5.2.1")
    monkeypatch.setattr(connector, "_inspect", inspect)
    with pytest.raises(connector.NotConnected, match=r"pip install 'redis>=6\.0'"):
        asyncio.run(connector.Connector(parse("redis://127.0.0.1:1")).client())
