"""Which endpoints a client without any uses. Nothing here connects."""

import os
from pathlib import Path

import pytest

from coterie.clients.default_endpoints import DEFAULT_ENDPOINT, announcing, default_endpoints
from coterie.clients.settings import settings

NODES = (DEFAULT_ENDPOINT, "tcp://127.0.0.1:7002", "tcp://127.0.0.1:7003")


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.delenv("COTERIE_ENDPOINTS", raising=False)
    return tmp_path / f"coterie-up-{os.geteuid()}"


def used(given=None):
    return settings(given, None, 10, 5, "").endpoints


def test_the_nodes_of_a_running_up_are_added_only_to_the_default(file, monkeypatch):
    with announcing(NODES):
        assert used() == NODES
        assert used(DEFAULT_ENDPOINT) == (DEFAULT_ENDPOINT,)
        monkeypatch.setenv("COTERIE_ENDPOINTS", "a:1")
        assert used() == ("tcp://a:1",)
    assert default_endpoints() == DEFAULT_ENDPOINT
    assert not file.exists()


def test_a_cluster_on_other_ports_changes_nothing():
    with announcing(NODES[:1]), announcing(NODES[1:]):
        assert used() == NODES[:1]


def test_an_earlier_up_leaves_the_file_of_a_later_one():
    earlier = announcing(NODES)
    earlier.__enter__()
    with announcing(NODES[:2]):
        earlier.__exit__(None, None, None)
        assert used() == NODES[:2]


@pytest.mark.parametrize(
    "create", [lambda path: path.write_text(" ".join(NODES)), os.mkfifo, Path.mkdir]
)
def test_a_file_that_no_up_holds_is_ignored(file, create):
    create(file)
    assert used() == NODES[:1]


def test_the_file_of_another_user_is_ignored(file, monkeypatch):
    other = os.geteuid() + 1
    with announcing(NODES):
        file.rename(file.with_name(f"coterie-up-{other}"))
        monkeypatch.setattr(os, "geteuid", lambda: other)
        assert used() == NODES[:1]


def test_up_runs_without_a_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with announcing(NODES):
        assert used() == NODES[:1]
