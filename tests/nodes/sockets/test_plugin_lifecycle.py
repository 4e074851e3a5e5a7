"""The sorted set's whole life in a secure cluster, which the other protocols must not notice."""

import contextlib
import json

import pytest

from coterie import Client

from support.examples import install
from support.mixed_nodes import Nodes
from support.processes import coterie, until
from support.releases import PROGRAMS, Installation, finish

pytestmark = pytest.mark.slow

RULES = [f"--allow={kind}:*:write" for kind in ("lock", "queue", "cache", "tallies")]

VERSION_2 = """
from coterie.protocols.plugin import Migration

def doubled(old):
    new = Sets()
    for row in old.ranked:
        new._add(row._replace(score=2 * row.score))
    return new

SortedSets.version = 2
SortedSets.migrations = {1: Migration(lambda group: Sets(), doubled)}
"""

CALLER = """
import coterie, sys
from coterie_sortedset import *

with coterie.Client(keys=sys.argv[1], timeout=30) as c:
    try:
        print(eval(sys.argv[2]))
    except coterie.Unsupported as error:
        print(error)
"""
ADD = "{c.call('sortedset', Add(str(n), 'ann', 1.0)).rank for n in range(40)}"
SCORES = "{c.call('sortedset', Rank(str(n), 'ann')).score for n in range(40)}"


class Site:
    def __init__(self, directory, stack):
        self.directory, self.key, self._stack = directory, directory / "app.key", stack
        self.nodes = stack.enter_context(contextlib.closing(Nodes(directory, 3)))
        self.plain, self.first, self.second = (Installation(directory / name) for name in "012")
        for installation in (self.first, self.second):
            install("sortedset", "SortedSets", installation.directory)
        with open(self.second.directory / "coterie_sortedset.py", "a") as module:
            module.write(VERSION_2)
        for installation in (self.plain, self.first, self.second):
            # A replica that differs stops its node.
            installation.configure_raft(digest_operations=10, snapshot_operations=300)
        self.nodes.create_keys(self.plain)
        for n in range(3):
            self.nodes.start(n, self.plain)
        self.command("member", "wait", "--timeout", 120)
        self.command("user", "add", "app", "--out", self.key, *RULES)
        application = Installation(directory / "application")
        application.env["COTERIE_KEYS"] = str(self.key)
        self.load = application.start(PROGRAMS / "load.py", "load", ",".join(self.nodes.endpoints))
        stack.callback(self.load.kill)
        self._client = stack.enter_context(Client(self.nodes.endpoints, keys=self.key, timeout=60))

    def command(self, *arguments, code=0, keys=None):
        done = coterie(
            *arguments, "--keys", keys or self.nodes.keys, cwd=self.directory, deadline_s=150
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def plugins(self):
        return {one["name"]: one for one in json.loads(self.command("status", "--json"))["plugins"]}

    def start_call(self, expression):
        process = self.first.start("-c", CALLER, self.key, expression)
        self._stack.callback(process.kill)
        return process

    def call(self, expression):
        return finish(self.start_call(expression)).strip()

    def restart(self, installation, *numbers):
        for n in numbers:
            self.nodes.start(n, installation)
            self.command("member", "wait", "--timeout", 120)
            self._await_round()

    def _await_round(self):
        before = self._client.cache("load").get("rounds")

        def went_on():
            self.nodes.check()
            assert self.load.poll() is None, self.load.stderr.read()
            return self._client.cache("load").get("rounds") != before

        until(went_on, "the load goes on", 120)


def test_a_plugin_is_added_survives_a_kill_is_upgraded_and_is_removed(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack)
        assert "coterie plugin enable" in site.call(ADD)
        site.restart(site.first, 0)
        assert "sortedset: not enabled; missing on node1, node2" in site.command("status")
        assert "on node1, node2" in site.command("plugin", "enable", "sortedset", code=1)
        site.restart(site.first, 1, 2)
        site.command("plugin", "enable", "sortedset", keys=site.key, code=77)
        site.command("plugin", "enable", "sortedset")
        site.command("user", "grant", "app", "--allow=sortedset:*:write")
        site.command("user", "add", "other", "--out", "other.key", "--allow=sortedset:*:read")
        assert site.call(ADD) == "{0}"
        waiting = site.start_call("c.call('sortedset', Pop('empty'), wait=600)")

        site.nodes.kill(1)
        assert site.call(SCORES) == "{1.0}"
        site.restart(site.first, 1)

        site.restart(site.second, 0, 1, 2)
        until(lambda: site.call(SCORES) == "{2.0}", "every partition is converted", 120)
        assert site.plugins()["sortedset"] == {"name": "sortedset", "version": 2, "missing_on": []}

        assert "--yes" in site.command("plugin", "remove", "sortedset", code=64)
        assert waiting.poll() is None
        site.command("plugin", "remove", "sortedset", "--yes")
        assert "coterie plugin enable sortedset" in finish(waiting)
        site.command("plugin", "enable", "sortedset")
        assert site.call(SCORES) == "{None}"
        site.command("plugin", "remove", "sortedset", "--yes")
        site.nodes.wipe(2)
        site.restart(site.plain, 2, 1, 0)
        assert list(site.plugins()) == ["ratelimit", "tallies"]
        site.command("user", "rotate", "other", "--out", "rotated.key")
        assert int(finish(site.load)) > 0
