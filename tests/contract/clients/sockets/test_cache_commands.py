"""The command `cache` as a shell runs it, against real nodes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import coterie as package
from coterie.__main__ import cli

from support.processes import clean_environment, coterie, until

pytestmark = pytest.mark.slow

NODES = {"node1", "node2", "node3"}
"""Statistics and traces leave out a node that does not respond within half a second."""


def test_values_are_set_read_counted_and_deleted(
    cluster: package.LocalCluster, tmp_path: Path, name: str
) -> None:
    where = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}

    def cache(*arguments: object) -> subprocess.CompletedProcess[str]:
        return coterie("cache", *arguments, cwd=tmp_path, **where)

    missing = cache("get", name, "k")
    assert missing.returncode == 1 and "no 'k'" in missing.stderr
    first = cache("set", name, "k", "größer").stdout.strip()
    assert cache("get", name, "k").stdout == "größer"
    reported = json.loads(cache("get", "--json", name, "k").stdout)
    assert (
        reported["value"] == "größer"
        and str(reported["version"]) == first
        and reported["state"] in "MESI"
    )
    refused = cache("set", name, "k", "x", "--if-version", int(first) + 1)
    assert refused.returncode == 1 and "does not have version" in refused.stderr
    assert cache("set", name, "k", "x", "--if-version", first).returncode == 0
    assert cache("set", name, "t", "x", "--ttl", "3600").returncode == 0

    def table_lists_node3() -> bool:
        table = cache("stats", name).stdout
        assert table.startswith("2 keys")
        return "node3" in table

    until(table_lists_node3, "node3 responds in time")
    until(
        lambda: json.loads(cache("stats", "--json", name).stdout)["nodes"].keys() == NODES,
        "all nodes respond in time",
    )
    removed = cache("delete", name, "k", "t", "other")
    assert removed.stdout.strip() == "2"
    assert cache("delete", name, "k").returncode == 1


def test_a_trace_shows_what_happens_to_a_line(
    cluster: package.LocalCluster, tmp_path: Path, name: str
) -> None:
    command = [sys.executable, "-P", "-m", "coterie", "cache", "trace", name, "k", "--json"]
    where = clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints))
    seen: list[dict[str, str]] = []
    with (
        cluster.client() as client,
        subprocess.Popen(
            command, cwd=tmp_path, env=where, stdout=subprocess.PIPE, text=True
        ) as process,
    ):
        assert process.stdout is not None
        try:
            near = client.cache(name, near=10)
            near["k"] = b"1"

            def held_near() -> bool:
                near.get("k")
                assert process.stdout is not None
                seen.append(json.loads(process.stdout.readline())["states"])
                return seen[-1].keys() > NODES and any(p.startswith("near") for p in seen[-1])

            until(held_near, "the near line, and all nodes")
        finally:
            process.kill()


def test_caches_and_keys_are_listed_and_cleared(cluster, client, name):
    def cache(*arguments):
        result = CliRunner().invoke(cli, ["cache", *arguments, "--endpoints", cluster.endpoints[0]])
        assert result.exit_code == 0, result.output
        return result

    keys = ["a/1", "a/2", "b\u202e"]
    client.cache(name, durable=False, max_bytes=1 << 20).set_many(dict.fromkeys(keys, b"x"))
    (row,) = [line for line in cache("ls").stdout.splitlines() if line.startswith(name)]
    assert row.split()[-7:-5] == ["volatile", "3"] and "1.0 MiB" in row
    (info,) = [one for one in json.loads(cache("ls", "--json").stdout) if one["name"] == name]
    assert (info["keys"], info["durable"]) == (3, False)
    assert sorted(cache("keys", name).stdout.splitlines()) == ["a/1", "a/2", r"b\u202e"]
    assert sorted(cache("keys", name, "a/").stdout.split()) == ["a/1", "a/2"]
    assert sorted(map(json.loads, cache("keys", name, "--json").stdout.splitlines())) == keys
    assert cache("clear", name).output == "3\n"
    for command in ("keys", "clear", "stats"):
        assert "has no keys; 'coterie cache ls'" in cache(command, name).stderr


@pytest.mark.parametrize(("options", "ttl"), [((), 600), (("--ttl", "1h"), 3600)])
def test_a_write_with_a_version_keeps_the_expiry_or_sets_one(
    cluster, client, name, tmp_path, options, ttl
):
    version = client.cache(name).set("k", b"1", ttl=600)
    command = ["cache", "set", name, "k", "2", "--if-version", version, *options]
    assert coterie(*command, cwd=tmp_path, COTERIE_ENDPOINTS=cluster.endpoints[0]).returncode == 0
    assert ttl - 60 < client.cache(name).ttl("k") <= ttl


def test_a_pattern_in_place_of_a_prefix_is_refused(cluster, client, name, tmp_path):
    client.cache(name).set_many({"user:1": b"", "a*b": b""})
    where = {"cwd": tmp_path, "COTERIE_ENDPOINTS": cluster.endpoints[0]}
    refused = coterie("cache", "keys", name, "user:*", **where)
    assert refused.returncode and "not a pattern" in refused.stderr
    assert coterie("cache", "keys", name, "a*", **where).stdout == "a*b\n"
