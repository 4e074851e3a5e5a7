"""`coterie member check` and `--wait`, on given responses."""

import contextlib
from importlib.metadata import version
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from coterie.clients.errors import Unavailable
from coterie.nodes import build, identity
from coterie.nodes.admin.status import Observer
from coterie.nodes.cli import members
from coterie.nodes.cli.member_check import check
from coterie.nodes.cli.members import _await
from coterie.protocols.records import Identity

from support.reports import status_of


def report(name, cluster, release):
    process = {"version": release, "build": build.build_id()}
    return name, "", {"node": name, "cluster": cluster, "process": process}


NODES = [report("a", 1, version("coterie")), report("b", 2, "0.1.0.dev0"), ("c", "", None)]


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ("a b", 0, "a, b: running"),
        ("a --upgraded --data DIR", 0, "on the data from"),
        ("c --stopped", 0, "c: stopped"),
        ("c", 1, "c does not respond"),
        ("a c --stopped", 1, "a is still running"),
        ("typo --stopped", 1, "has no node typo"),
        ("a b --all", 1, "also has c"),
        ("b --upgraded", 1, "b runs 0.1.0.dev0"),
        ("b --data DIR", 1, "b is in cluster 0000000000000002"),
        ("a --data DIR/b", 1, "is not a node's data directory"),
        ("c --stopped --upgraded", 64, "cannot be combined"),
    ],
)
def test_each_expectation_is_checked(arguments, code, text, tmp_path, monkeypatch):
    monkeypatch.setattr(Observer, "sample", lambda *_, **__: status_of(NODES, "a", True))
    for name in "ab":
        (tmp_path / name).mkdir()
        identity.save(tmp_path / name, Identity(1, name, 1))
    done = CliRunner().invoke(check, arguments.replace("DIR", str(tmp_path)))
    assert done.exit_code == code and text in done.output


def test_another_build_of_the_same_version_is_not_upgraded(tmp_path, monkeypatch):
    monkeypatch.setattr(build, "ROOT", tmp_path)
    for package in build.PACKAGES:
        (tmp_path / package / "inner").mkdir(parents=True)
        (tmp_path / package / "inner" / "module.py").write_text("before = 1")
    nodes = [report("a", 1, version("coterie"))]
    monkeypatch.setattr(Observer, "sample", lambda *_, **__: status_of(nodes, "a", True))
    assert CliRunner().invoke(check, "a --upgraded").exit_code == 0
    (tmp_path / "bus" / "inner" / "module.py").write_text("after = 1")
    done = CliRunner().invoke(check, "a --upgraded")
    assert done.exit_code == 1 and f"(build {build.build_id()})" in done.output


def test_a_wait_outlasts_a_gap_in_leadership_only_within_its_timeout():
    def wait(timeout):
        cluster = Mock(**{"ring.return_value.remaining": 0, "described.return_value": {}})
        cluster.members.side_effect = [Unavailable("no leader"), ()]
        _await(cluster, "a", "is leaving", lambda now: not now.members, timeout)
        return cluster.members.call_count

    assert wait(600) == 2
    for timeout in (0, None):
        with pytest.raises(Unavailable):
            wait(timeout)


@pytest.fixture(params=["wait", "add a 127.0.0.1:7004 --wait"])
def wait_for_bodies(request, monkeypatch):
    """Runs a command on a cluster that is complete, except that node a lacks these MiB in turn. A
    poll takes a second, and the timeout is two."""

    def run(*missing):
        clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
        clock.sleep = lambda _: setattr(clock, "now", clock.now + 1)

        def described():
            size = missing[min(clock.now, len(missing) - 1)] << 20
            groups = {"0": {}, "1": {"body_bytes": 100 << 20, "missing_bodies": size}}
            return {"a": {"node": "a", "raft": {"groups": groups}}}

        row = Mock(node="a", state="member", is_dead=False, holds=(1,))
        cluster = Mock(described=described, members=lambda: (row,), member=lambda _: row)
        cluster.ring.return_value.remaining = 0
        monkeypatch.setattr(members, "time", clock)
        monkeypatch.setattr(members, "administration", lambda _: contextlib.nullcontext(cluster))
        monkeypatch.setattr(
            Observer, "sample", lambda *_, **__: status_of([("a", "", described()["a"])], "a", True)
        )
        return CliRunner().invoke(members.member, f"{request.param} --timeout 2"), clock.now

    return run


def test_a_wait_lasts_as_long_as_message_bodies_arrive(wait_for_bodies):
    done, seconds = wait_for_bodies(100, 90, 90, 75, 75, 20, 10, 0)
    assert (done.exit_code, seconds) == (0, 7), done.output
    assert "copying message bodies to a: 25 % of 100 MiB" in done.output


def test_a_wait_times_out_once_message_bodies_stop_arriving(wait_for_bodies):
    done, seconds = wait_for_bodies(100, 90, 80, 70)
    assert (done.exit_code, seconds) == (75, 5), done.output
    assert "30 % of 100 MiB" in done.output.splitlines()[-1]
