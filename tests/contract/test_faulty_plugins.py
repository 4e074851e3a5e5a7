"""Whatever a plugin computes, raises or stores affects only that plugin."""

import importlib
import json
import os
import subprocess
import sys
import urllib.error
import urllib.request

import pytest

import coterie

pytestmark = pytest.mark.slow

SOURCE = """
import msgspec
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, Operation, Replicated, Result, StateMachine
from coterie.protocols.traits import declare, writes

class Total(Result, frozen=True, tag=0):
    total: int

@declare(key="name", permission=writes("name"))
class Pay(Operation, frozen=True, tag=1):
    name: str
    amount: int

class Accounts(StateMachine):
    def __init__(self):
        self.totals = {}
    def apply(self, moment, pay):
        if pay.amount < 0:
            return Failure(Code.MALFORMED, "the amount must be postive")
        before = self.totals[pay.name] if pay.amount == 13 else self.totals.get(pay.name, 0)
        self.totals[pay.name] = before + pay.amount
        return Total(before + pay.amount)
    def snapshot(self):
        return [msgspec.msgpack.encode(self.totals)]
    def restore(self, chunk):
        self.totals.update(msgspec.msgpack.decode(chunk))
    def size(self):
        return len(self.totals)

class Bank(Replicated):
    name, messages, placement = "bank", (Total, Pay), "partitioned"
    def machine(self, group):
        return Accounts()
"""
FIXED = SOURCE.replace("== 13", "is None")


@pytest.fixture
def bank(tmp_path, monkeypatch):
    (info := tmp_path / "bank-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: bank\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[coterie.protocols]\nbank = bank:Bank\n")
    (tmp_path / "bank.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    yield importlib.import_module("bank")
    del sys.modules["bank"]


def run(cluster, *arguments, code=0):
    env = os.environ | {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}
    env |= {"COTERIE_KEYS": cluster.keys} if cluster.keys else {}
    command = [sys.executable, "-m", "coterie", *map(str, arguments)]
    done = subprocess.run(command, env=env, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def get(url, token=None, body=None):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    headers |= {"Content-Type": "application/json"} if body else {}
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        return error.read().decode()


def roll_out(cluster, tmp_path, source, *options):
    (tmp_path / "bank.py").write_text(source)
    for node in range(3):
        cluster.restart(node)
        run(cluster, "member", "wait", "--timeout", 60, *options)


def test_a_stopped_plugin_survives_a_move_and_a_backup_and_its_fix_loses_nothing(bank, tmp_path):
    with coterie.LocalCluster(partitions=1) as cluster, cluster.client() as client:
        assert client.call("bank", bank.Pay("a", 5)).total == 5
        with pytest.raises(coterie.Indeterminate, match="KeyError"):
            client.call("bank", bank.Pay("b", 13))
        client.queue("jobs").put(b"job")
        cluster.add_node()
        cluster.remove_node(0)
        run(cluster, "member", "wait", "--timeout", 60)
        run(cluster, "snapshot", "save", tmp_path / "backup")
        run(cluster, "snapshot", "restore", tmp_path / "backup", "--data", tmp_path / "new")
    (tmp_path / "bank.py").write_text(FIXED)
    with coterie.LocalCluster(data_dir=tmp_path / "new") as new, new.client() as client:
        assert [client.call("bank", bank.Pay(name, 0)).total for name in "ab"] == [5, 13]
        assert client.queue("jobs").qsize() == 1


def test_a_bad_rollout_halts_at_its_first_node_and_can_be_undone(bank, tmp_path):
    with coterie.LocalCluster(partitions=1) as cluster, cluster.client() as client:
        client.call("bank", bank.Pay("a", 5))
        (tmp_path / "bank.py").write_text(SOURCE.replace("Total(before +", "Total(1 + before +"))
        cluster.restart(2)
        assert "fails on node3" in run(cluster, "member", "wait", "--timeout", 8, code=75)
        reasons = json.loads(get(f"{cluster.http[2]}/health"))["reasons"]
        assert [reason["code"] for reason in reasons] == ["plugin_fault"]
        assert client.call("bank", bank.Pay("a", 1)).total == 6
        run(cluster, "snapshot", "save", tmp_path / "backup")
        roll_out(cluster, tmp_path, SOURCE, "--ignore-plugin-faults")
        run(cluster, "member", "wait", "--timeout", 60)
        assert client.call("bank", bank.Pay("a", 0)).total == 6


def test_a_reworded_failure_ends_no_node(bank, tmp_path):
    with coterie.LocalCluster(partitions=1) as cluster, cluster.client() as client:
        with cluster.client() as shop, pytest.raises(coterie.CoterieError, match="postive"):
            shop.call("bank", bank.Pay("a", -1))
        for _ in range(101):  # Replicas compare their state after 100,000 operations.
            client.cache("pages").set_many({f"key{n}": b"1" for n in range(1000)})
        roll_out(cluster, tmp_path, SOURCE.replace("postive", "positive"))
        with pytest.raises(coterie.CoterieError, match="positive"):
            client.call("bank", bank.Pay("a", -1))


def test_only_admins_see_the_text_of_an_exception(bank, tmp_path):
    with coterie.LocalCluster(keys=True, partitions=1) as cluster:
        rule = "--allow=bank:globex/*:write"
        run(cluster, "user", "add", "globex", rule, "--out", key := tmp_path / "globex.key")
        token = run(cluster, "user", "add", "web", rule, "--token").split()[0]
        with cluster.client() as admin, pytest.raises(coterie.Indeterminate, match="acme/jane"):
            admin.call("bank", bank.Pay("acme/jane", 13))
        with cluster.client(keys=key) as globex, pytest.raises(coterie.CoterieError) as raised:
            globex.call("bank", bank.Pay("globex/1", 1))
        assert "'bank'" in str(raised.value) and "KeyError" in str(raised.value)
        pages = [
            get(f"{cluster.http[0]}/{page}", token) for page in ("api/cluster", "health", "metrics")
        ]
        seen = str(raised.value) + run(cluster, "status", "--json", "--keys", key) + "".join(pages)
        assert "KeyError" in pages[0] and "jane" not in seen
        assert "acme/jane" in run(cluster, "status")


EXITING = SOURCE.replace(
    "@declare(",
    """
import sys

def leave(*_):
    if "node" in sys.argv:
        sys.exit(1)
    return 0

@declare(items=leave, value_bytes=leave, urgent=leave, renewal=leave, """,
).replace(
    "    amount: int\n",
    """    amount: int
    def __post_init__(self):
        if self.amount == 7:
            leave()
""",
)


def test_sys_exit_in_a_function_of_a_message_ends_no_node(bank, tmp_path):
    (tmp_path / "bank.py").write_text(EXITING)
    with coterie.LocalCluster(partitions=1) as cluster, cluster.client() as client:
        assert client.call("bank", bank.Pay("a", 5)).total == 5
        url = f"{cluster.http[0]}/plugin/bank/Pay"
        assert json.loads(get(url, body={"name": "a", "amount": 1}))["total"] == 6
        assert json.loads(get(url, body={"name": "a", "amount": 7}))["error"] == "BadRequest"
        run(cluster, "member", "wait", "--timeout", 60)
