"""The `user` commands, against a mock cluster."""

from contextlib import nullcontext
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from coterie import Indeterminate
from coterie.__main__ import cli
from coterie.clients.config import key_files
from coterie.nodes.cli import users
from coterie.protocols.users.messages import User


@pytest.mark.parametrize("command", ["grant web --allow lock:*:read", "add new --token"])
@pytest.mark.parametrize(("races", "code"), [(users.ATTEMPTS - 1, 0), (users.ATTEMPTS, 75)])
def test_a_change_that_keeps_losing_races_gives_up(monkeypatch, tmp_path, command, races, code):
    cluster = MagicMock()
    cluster.users().users = [User("web")]
    cluster.change_users.side_effect = [*[Indeterminate("changed")] * races, None]
    monkeypatch.setattr(users, "administration", lambda endpoints: nullcontext(cluster))
    key_files.save(admin := tmp_path / "admin.key", key_files.new_cluster()[1])
    result = CliRunner().invoke(cli, f"user {command}", env={"COTERIE_KEYS": str(admin)})
    assert result.exit_code == code, result.output
    assert cluster.change_users.call_count == users.ATTEMPTS


@pytest.mark.parametrize(
    ("present", "command", "code", "output"),
    [
        (User("web", key="k"), "rotate web --token", 0, "web: kept its key, added a token"),
        (User("web", token_hash=b"t"), "rotate web --token", 0, "web: replaced its token"),
        (User("web", ("lock:*:read",), admin=True), "revoke web lock:*:read", 1, "is an admin"),
        (User("web"), "grant web --allow queue:$APP.*:write", 64, "placeholder"),
        (User("web"), "add new --token --allow queue:${APP}:write", 64, "placeholder"),
    ],
)
def test_a_command_claims_only_what_it_did(monkeypatch, tmp_path, present, command, code, output):
    cluster = MagicMock()
    cluster.users().users = [present]
    monkeypatch.setattr(users, "administration", lambda endpoints: nullcontext(cluster))
    key_files.save(admin := tmp_path / "admin.key", key_files.new_cluster()[1])
    result = CliRunner().invoke(cli, f"user {command}", env={"COTERIE_KEYS": str(admin)})
    assert result.exit_code == code and output in result.output
