"""Key files and the steps of a rotation."""

import contextlib
import errno
import itertools
import pickle
from pathlib import Path

import pytest

import coterie
from coterie.bus.security.keys import KeyFileError
from coterie.clients.config import key_files as keys
from coterie.nodes.admin.diagnosis import loaded_keys
from coterie.nodes.admin.report import decode_all
from coterie.nodes.admin.rotation import rotate
from coterie.nodes.config.configuration import ConfigurationError, NodeConfiguration

from support.processes import coterie as command

NODE, ADMIN = keys.new_cluster()
FILES = {"n1": NODE, "n2": NODE, "admin": ADMIN, "web": ADMIN.issue("web")}


@pytest.fixture
def path(tmp_path):
    keys.save(tmp_path / "node.key", NODE)
    return tmp_path / "node.key"


def test_a_saved_file_is_private_and_never_overwritten(path):
    with pytest.raises(KeyFileError, match="File exists"):
        keys.save(path, ADMIN)
    assert keys.load(path) == NODE
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("mode", [0o644, 0o660, 0o602])
def test_a_file_open_to_others_is_refused(path, mode):
    path.chmod(mode)
    with pytest.raises(KeyFileError, match="chmod 600"):
        keys.load(path)
    path.chmod(0o440)
    assert keys.load(path) == NODE


def test_a_file_from_windows_is_read(path):
    text = path.read_text().replace("\n", "\r\n")
    for data in text.encode("utf-16"), text.encode("utf-8-sig"):
        path.write_bytes(data)
        assert keys.load(path) == NODE


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("version = 1", "version = 2", "format version 2"),
        ("version = 1", "", "needs the line version = 1"),
        ('secret = "', "secret = ", r"line 4 \(secret\)"),
        ('secret = "', 'secret = "x', "invalid key in secret"),
        ('secret = "', f'secret = "{"#" * 40}" #', "invalid key in secret"),
        ('secret = "', f'secret = "{"é" * 40}" #', "invalid key in secret"),
        ("cluster = [", "cluster = [] #", "no key in the field cluster"),
        ("cluster = [", "cluster = [1] #", "invalid value of cluster"),
        ("cluster = [", "endpoints = [a:1]\ncluster = [", r"line 5 \(endpoints\): write a list"),
        ("cluster = [", 'endpoint = "a:1"\ncluster = [', "'endpoint'; write endpoints"),
        ("cluster = [", 'Name = "a"\ncluster = [', "sets name twice"),
        pytest.param("name", "a." * 100_000 + "a", "dotted key", id="long key"),
    ],
)
def test_a_damaged_file_is_named_but_not_quoted(path, old, new, message):
    path.write_text(path.read_text().replace(old, new))
    with pytest.raises(KeyFileError, match=message) as caught:
        keys.load(path)
    assert NODE.secret not in str(caught.value)


@pytest.mark.parametrize(
    "line",
    [
        'endpoints = "a:1, b:2"',
        "Endpoints = ['tcp://a:1,tcp://b:2']  # moved",
        'endpoints = [\n  " a:1 ",\n  "b:2",\n]\nnote = "moved in May"',
    ],
)
def test_endpoints_can_be_edited(path, line):
    path.write_text(path.read_text() + line)
    assert keys.KeyFile(path).endpoints() == ("tcp://a:1", "tcp://b:2")


def test_the_cluster_key_can_be_pasted_without_brackets(path):
    text = path.read_text().replace("cluster = [", f'cluster = " {NODE.public} " # [')
    path.write_text(text)
    assert keys.load(path) == NODE


def test_invalid_endpoints_are_named_where_they_are_used(path):
    path.write_text(path.read_text() + 'endpoints = ["host-without-port"]')
    assert keys.load(path).secret == NODE.secret
    with pytest.raises(ValueError, match=r"node\.key: endpoints: 'host-without-port'"):
        coterie.Client(keys=path)
    done = command("queue", "ls", "--keys", path, cwd=path.parent)
    assert done.returncode == 64 and "node.key: endpoints: 'host-without-port'" in done.stderr


def test_the_secret_is_in_no_repr_pickle_or_error(path):
    with coterie.Client(keys=path) as client:
        assert NODE.secret.encode() not in pickle.dumps(client)
    with pytest.raises(ConfigurationError, match="not its content") as caught:
        NodeConfiguration.from_options({"COTERIE_KEYS": path.read_text()})
    assert NODE.secret not in f"{NODE!r} {caught.value}"


def test_keys_allow_any_address_but_leave_http_on_loopback(path):
    node = NodeConfiguration.from_options({}, keys=str(path), bind="0.0.0.0")
    assert (node.bind.client, node.http_listen) == ("tcp://0.0.0.0:7001", "127.0.0.1")
    keys.save(path, ADMIN, replace=True)
    with pytest.raises(ConfigurationError, match="a client's key"):
        NodeConfiguration.from_options({}, keys=str(path))


@pytest.mark.parametrize(
    "change",
    [
        Path.unlink,
        lambda path: path.write_text(""),
        lambda path: keys.save(path, ADMIN, replace=True),
        lambda path: keys.save(path, keys.new_cluster()[0], replace=True),
    ],
)
def test_a_node_keeps_its_keys_when_the_file_goes_wrong(path, change):
    file = keys.KeyFile(path)
    change(path)
    with pytest.raises(KeyFileError):
        file.reload()
    file.reload()
    assert file.current == NODE


def test_a_change_that_was_missed_for_lack_of_descriptors_is_read_later(path, monkeypatch):
    def exhausted(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    file = keys.KeyFile(path)
    before = file.current
    path.write_text(path.read_text() + "\n")
    with monkeypatch.context() as patch, pytest.raises(KeyFileError, match="open files"):
        patch.setattr("builtins.open", exhausted)
        file.reload()
    file.reload()
    assert file.current is not before


@pytest.mark.parametrize("admin", [False, True])
def test_neighbouring_steps_work_together_and_can_be_repeated(admin):
    before = FILES
    for step in "prepare", "switch", "finish":
        changed = list(rotate(step, before, admin=admin).items())
        after = before | dict(changed)
        for written in range(1, len(changed) + 1):
            assert before | rotate(step, before | dict(changed[:written]), admin=admin) == after
        for one, other in itertools.product((before, after), repeat=2):
            assert all(file.is_cluster_key(one["n1"].public) for file in other.values())
            assert one["admin"].public in other["n1"].admins
        before = after
    assert (
        after["web"].is_cluster_key(NODE.public) == after["n2"].is_cluster_key(NODE.public) == admin
    )
    assert (ADMIN.public in after["n2"].admins) != admin


def test_steps_out_of_order_and_foreign_files_are_refused():
    prepared = rotate("prepare", FILES, admin=False)
    for step, files, message in (
        ("switch", FILES, "'prepare' first"),
        ("switch", prepared | {"n2": NODE}, "'prepare' first"),
        ("finish", prepared, "'switch' first"),
        ("prepare", rotate("switch", prepared, admin=False), "under way"),
        ("prepare", FILES | {"web": keys.new_cluster()[1]}, "in common"),
        ("prepare", {"admin": ADMIN}, "no node.key"),
    ):
        with pytest.raises(ValueError, match=message):
            rotate(step, files, admin=False)


def test_only_a_serving_node_must_see_each_step_of_a_rotation(tmp_path):
    file = tmp_path / "node.key"
    keys.save(file, keys.new_cluster()[0])
    node = keys.KeyFile(file)
    gateway = keys.find(keys.KeysInUse(node))
    tool = keys.find(file)
    keys.save(file, keys.new_cluster()[0], replace=True)
    with pytest.raises(KeyFileError, match="in order"):
        node.reload()
    for client in (gateway, tool):
        client.reload(serving=False)
    assert gateway.current == node.current != tool.current


def test_a_node_takes_only_its_own_key_and_keeps_it(path):
    file = NodeConfiguration.from_options({}, keys=str(path)).keys
    own = NODE.for_node("node1")
    for written, refusal in (
        (NODE.for_node("node2"), "is the key of node2"),
        (own, ""),
        (NODE, "lacks the key"),
        (NODE.for_node("node1"), "lacks the key"),
        (own, ""),
    ):
        keys.save(path, written, replace=True)
        with contextlib.suppress(KeyFileError):
            file.reload()
        assert refusal in file.failure if refusal else (file.failure, file.current) == ("", own)
    assert own.own_secret not in repr(own)


def test_each_node_derives_another_key_from_a_copied_file(path):
    def started(name):
        return NodeConfiguration.from_options({}, keys=str(path), name=name).keys

    keys.save(path, own := NODE.for_node("a"), replace=True)
    a, b, c, again = (started(name).current.own_public for name in "abcb")
    assert a == own.own_public and b == again and len({a, b, c}) == 3
    file = started("b")
    keys.save(path, rotate("prepare", {"a": own}, admin=False)["a"], replace=True)
    file.reload()
    assert file.current.next_secret and (file.current.own_public, file.owner) == (b, "a")


def test_status_names_a_missed_step_a_lost_file_and_a_valid_cluster_key():
    def found(ours=("c",), **changes):
        same = {"own": "k", "cluster": ["c"], "admins": ["a"], "failure": ""}
        same |= {"admits_cluster_key": False, "members": {"k": "n1", "other": "n2"}}
        n1, n2 = same | {"owner": "n1"}, same | {"owner": "n2"} | changes
        processes = {"n1": {"keys": n1}, "n2": {"keys": n2}, "old": {}}
        reports = decode_all({name: {"process": process} for name, process in processes.items()})
        return " ".join(problem.message for problem in loaded_keys.problems(reports, ours))

    assert not found(own="other")
    assert "(n1; n2)" in found(cluster=["c", "new"]) and "(n1; n2)" in found(admins=["a", "new"])
    assert "(n1, n2; this command)" in found(ours=("c", "new"), own="other")
    assert "n2 runs on the keys that it loaded earlier: gone" in found(failure="gone")
    assert "n2 has a copy of n1's" in found(owner="n1")
    assert "still opens every port" in found(own="", admits_cluster_key=True)
    replaced = found(own="new", members={"k": "n1", "new": "n2"})
    assert "n1 knows no other member's key" in replaced and "n2 knows" not in replaced
    assert not found(own="new", members={"k": "n1", "other": "n3", "new": "n2"})
    assert not found(members={})
