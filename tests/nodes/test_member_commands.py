"""What `member add` and `member remove` say about keys, against a mock cluster."""

from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.clients.config import key_files
from coterie.clients.errors import PermissionDenied, Unavailable
from coterie.nodes.admin import administration
from coterie.nodes.cli import members
from coterie.protocols.placement.messages import MemberRow, Ring
from coterie.protocols.users.messages import User

ADMIN = key_files.new_cluster()[1]
WEB, OTHER_ADMIN, NEW = (ADMIN.issue(name).public for name in ("web", "admin", "new"))


@pytest.fixture
def run(monkeypatch, tmp_path):
    """`a` is leaving, and `c` is down."""
    key_files.save(path := tmp_path / "admin.key", ADMIN)

    def invoke(*arguments, shared=False, zones=(), **process):
        states = {"a": "leaving", "b": "member", "c": "member"}
        rows = [MemberRow(n, 1, True, state, "", "", "", (), ()) for n, state in states.items()]
        keys = {"admins": [OTHER_ADMIN], "admits_cluster_key": shared}
        cluster = MagicMock()
        cluster.members.return_value, cluster.ring.return_value = rows, Ring(1, 3, (), 1)
        cluster.described.return_value = {
            n: {"node": n, "process": {"keys": keys, **process}, "raft": {"groups": {}}}
            | {"placement": {"zones": dict(zones)}}
            for n in "ab"
        }
        if arguments[0] == "add":
            cluster.member.return_value = MemberRow("d", 0, False, "joining", "", "", "", (), ())
        cluster.users().users = [User("web", key=WEB)]
        monkeypatch.setattr(members, "administration", lambda endpoints: nullcontext(cluster))
        return CliRunner().invoke(cli, ["member", *arguments], env={"COTERIE_KEYS": str(path)})

    return invoke


@pytest.mark.parametrize(("flags", "code"), [((), 0), (("--wait", "--timeout", "0"), 75)])
def test_an_unfinished_removal_names_the_key_and_the_node_that_is_down(run, flags, code):
    result = run("remove", "a", *flags)
    assert result.exit_code == code and "keeps working" not in result.output
    assert "not revoked yet; the removal may wait until you start or remove c;" in result.output


def test_a_removal_says_that_it_revokes_no_shared_key(run):
    assert "a's key file keeps working" in run("remove", "a", shared=True).output


def test_a_node_cannot_have_the_key_of_a_user_or_an_admin(run):
    for key, code in ((WEB, 64), (OTHER_ADMIN, 64), (NEW, 0)):
        assert run("add", "d", "127.0.0.1:7004", f"--public-key={key}").exit_code == code


@pytest.mark.parametrize(
    ("others", "flags"),
    [
        ({"http_url": "http://a:8001"}, ""),
        ({"http_url": "https://a:8001"}, " --http-tls-cert tls.crt --http-tls-key tls.key"),
        ({"store": {"url": "redis://r"}, "zones": {"a": "east"}}, " --store URL --zone ZONE"),
    ],
)
def test_the_start_command_has_the_settings_of_the_other_nodes(run, others, flags):
    output = run("add", "d", "127.0.0.1:7004", f"--public-key={NEW}", **others).output
    assert output.endswith(f"--keys node.key{flags}\n")


@pytest.mark.parametrize(("denied", "error"), [(True, PermissionDenied), (False, Unavailable)])
def test_a_revoked_key_is_not_reported_as_a_lost_quorum(monkeypatch, denied, error):
    probe = MagicMock(silent=[], **{"is_denied.return_value": denied})
    monkeypatch.setattr(administration, "NodeProbe", lambda keys: probe)
    monkeypatch.setattr(administration, "find_members", lambda *arguments: {})
    monkeypatch.setattr(administration, "find_leader", lambda *arguments: None)
    with pytest.raises(error):
        administration.Administration(["tcp://127.0.0.1:1"], wait_s=0).members()


@pytest.mark.parametrize("name", ["a", "b"])
def test_a_removal_with_the_nodes_own_key_ends_when_that_is_revoked(monkeypatch, name):
    keys = replace(ADMIN, name="a", own_secret=ADMIN.issue("a").secret)
    monkeypatch.setattr(members.key_files, "find", lambda path: MagicMock(current=keys))
    cluster = MagicMock(**{"members.side_effect": PermissionDenied("revoked")})
    monkeypatch.setattr(members, "administration", lambda endpoints: nullcontext(cluster))
    result = CliRunner().invoke(cli, ["member", "remove", name, "--wait"])
    assert (result.exit_code == 0) == ("is no longer a member" in result.output) == (name == "a")
