"""Runs the scripts of docs/runbook.md on nodes that are installed as docker/coterie.service says.

Each host is a folder. Only ssh, scp, sudo, systemctl and pip are replaced, by shell functions.
"""

import re
import shutil
import subprocess
import sys
from functools import partial

import pytest

import coterie

from support.examples import install
from support.ports import find_free
from support.processes import clean_environment, processes_of, until
from support.releases import PREVIOUS, ROOT, export_release

pytestmark = pytest.mark.slow

NODES = ("node1", "node2", "node3")
FIVE = (*NODES, "node4", "node5")
SECTIONS = (ROOT / "docs" / "runbook.md").read_text().split("\n## ")[1:]
SCRIPTS = {s.partition("\n")[0]: "".join(re.findall(r"```sh\n(.*?)```", s, re.S)) for s in SECTIONS}
RESTORE = SCRIPTS["Restore"] + SCRIPTS["Start the new cluster"]
UNIT = dict(re.findall(r"(?m)^(\w+)=(.*)", (ROOT / "docker" / "coterie.service").read_text()))
STATE = f"/var/lib/{UNIT['StateDirectory']}"

HOSTS = r"""
coterie() { "$PYTHON" -P -m coterie "$@"; }
rooted() { printf '%s\n' "$*" | sed -E "s#/(var/lib|etc)/#$root&#g"; }
ssh() ( root=$PWD/$1; shift; eval "$(rooted "$@")" )
scp() { :; }
sudo() {
    case $* in
        "-u $User "*) shift 2; "$@" ;;
        "systemctl enable --now coterie")
            test -e $root/active || { touch $root/active; service & } ;;
        "systemctl disable --now coterie")
            touch $root/stopping
            kill_at=$(($(date +%s) + TimeoutStopSec))
            while test -e $root/active; do
                pid=$(cat $root/pid 2>/dev/null) && rm -f $root/pid && kill $pid && ending=$pid ||
                    sleep 0.02
                test $(date +%s) -le $kill_at || kill -9 $ending 2>/dev/null || :
            done
            rm $root/stopping ;;
        "$BIN/pip install --dry-run "*) ;;
        "$BIN/pip install "* | "$BIN/pip uninstall "*) rm -rf $root/release ;;
        *) echo "unexpected: sudo $*" >&2; return 1 ;;
    esac
}
service() {
    exec >>$root/log 2>&1
    set +e
    umask $UMask
    mkdir -p $root$STATE
    arguments=$(cat $root/release/arguments 2>/dev/null || rooted "${ExecStart#* coterie }")
    until test -e $root/stopping; do
        COTERIE_KEYS= PYTHONPATH=$root/release:$PYTHONPATH "$PYTHON" -P -m coterie $arguments \
            --http-port 0 &
        echo $! >$root/pid
        wait $!
        code=$?
        rm -f $root/pid
        echo $code >>$root/exits
        case " 0 $RestartPreventExitStatus " in *" $code "*) break ;; esac
        sleep $RestartSec
    done
    rm $root/active
}
"""


class Site:
    def __init__(self, directory, nodes=NODES):
        self.directory = directory
        ports = find_free(15)
        self.addresses = [":".join(map(str, ["127.0.0.1", *ports[n::5]])) for n in range(5)]
        self.endpoints = ",".join(f"tcp://127.0.0.1:{port}" for port in ports[:3])
        self.peers = ",".join(map("=".join, zip(nodes, self.addresses, strict=False)))
        self.keys = directory / "cluster" / "admin.key"
        assert UNIT["Restart"] == "on-failure"
        self.env = clean_environment(
            **UNIT,
            PYTHON=sys.executable,
            STATE=STATE,
            BIN=UNIT["Environment"].removeprefix("PATH=").partition(":")[0],
        )
        self.setup = f"{HOSTS}{SCRIPTS['Setup']}PEERS={self.peers} NODES='{' '.join(nodes)}'\n"
        self.token = self.written = 0
        self.run("coterie init --peers $PEERS --out cluster")
        for node in nodes:
            shutil.copytree(directory / "cluster" / node, directory / node / "etc" / "coterie")

    def run(self, script, code=0):
        done = subprocess.run(
            ["sh", "-c", self.setup + script.replace("--timeout 600", "--timeout 60")],
            cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=300,
        )  # fmt: skip
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def start(self):
        self.run("for node in $NODES; do start_node $node; done; coterie member wait --timeout 60")

    def data(self, node):
        return self.directory / f"{node}{STATE}"

    def configure_to_join(self, number):
        folder = self.directory / f"node{number}" / "etc" / "coterie"
        own = self.directory / "cluster" / f"node{number}"
        if not own.exists():
            key = f'"$(coterie keys add node{number} cluster)"'
            self.run(
                f"coterie member add node{number} {self.addresses[number - 1]} --public-key {key}"
            )
        shutil.copytree(own, folder, dirs_exist_ok=True)
        (folder / "coterie.toml").write_text(
            f'name = "node{number}"\njoin = "{self.endpoints}"\nkeys = "node.key"\n'
            f'bind = "{self.addresses[number - 1]}"\n'
        )

    def install(self, release):
        source = self.directory / release
        source.mkdir()
        if not export_release(source, release):
            pytest.skip("the released commit is not in the git history: git fetch --unshallow")
        for node in NODES:
            metadata = self.directory / node / "release" / "coterie-0.9.0.dev0.dist-info"
            metadata.mkdir(parents=True)
            (metadata / "METADATA").write_text("Name: coterie\nVersion: 0.9.0.dev0\n")
            metadata.with_name("coterie").symlink_to(source)

    def check_and_write(self):
        """Everything written so far is there, and fencing tokens still rise."""
        client = coterie.Client(self.endpoints, timeout=30, keys=self.keys)
        with client, client.lock("lock") as grant:
            assert grant.token > self.token
            self.token = grant.token
            for name in "abcdefghijkl":
                client.queue(name).put(b"message")
                assert client.queue(name).stats()["ready"] == self.written + 1
                assert client.cache("cache").get(name, b"0") == b"%d" % self.written
                client.cache("cache")[name] = b"%d" % (self.written + 1)
        self.written += 1


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    yield site
    site.run("mkdir -p node4; for node in $NODES node4; do stop_node $node; done")
    until(lambda: processes_of(tmp_path) == [], "the nodes have exited")


def test_upgrade_from_the_released_unit_and_restore_its_backup(site):
    site.install(PREVIOUS)
    site.start()
    site.check_and_write()
    output = site.run("upgrade_node() { :; }\n" + SCRIPTS["Upgrade"], code=1)
    assert "node1 runs 0.9.0.dev0" in output
    assert "already exists" in site.run(SCRIPTS["Upgrade"], code=1)
    site.run("rm before-upgrade.backup\n" + SCRIPTS["Upgrade"])
    assert "rose from 10 to 11" in site.run(SCRIPTS["Finish an upgrade"])
    site.check_and_write()
    for number in (1, 2, 3):  # as when every first node has been replaced
        site.configure_to_join(number)
    site.run(RESTORE)
    site.written = 1
    site.check_and_write()
    assert len(list(site.data("node1").glob("old/*/node.json"))) == 1


def add_to_tally(site, amount, code=0):
    call = f"Client(timeout=5).call('tallies', Count('a', {amount}), key='a').total"
    imports = "from coterie import Client; from coterie_tallies import Count"
    return site.run(f'PYTHONPATH=fixed:$PYTHONPATH $PYTHON -Pc "{imports}; print({call})"', code)


def test_the_ways_back_from_a_plugin_that_stops(site):
    section = next(text for text in SECTIONS if text.startswith("A plugin stops"))
    uninstall = """for node in $NODES; do
        stop_node $node
        ssh $node sudo /opt/coterie/bin/pip uninstall --yes $PACKAGE
        start_node $node
    done"""
    fix, remove = re.findall(r"```sh\n(.*?)```", section, re.S)
    for name, bound in (("fixed", 0), ("faulty", 13), ("worse", 14)):
        (site.directory / name).mkdir()
        module = install("tallies", "Tallies", site.directory / name) / "coterie_tallies.py"
        bug = f"        1 / (count.amount - {bound})\n        total = self"
        module.write_text(module.read_text().replace("        total = self", bug))
    site.setup += "PLUGIN=tallies PACKAGE=coterie-tallies\n"
    site.setup += "upgrade_node() { rm -rf $1/release; cp -r $WHEEL $1/release; }\n"

    count = partial(add_to_tally, site)

    site.run("WHEEL=faulty; for node in $NODES; do upgrade_node $node; start_node $node; done")
    site.run("coterie member wait")
    site.check_and_write()
    count(1), count(13, code=1)
    logs = [(site.directory / node / "log").read_text() for node in NODES]
    assert sum("plugin 'tallies' failed in apply of Count" in log for log in logs) >= 2
    site.check_and_write()
    assert "Its data is kept" in site.run("coterie snapshot save stopped.backup; coterie status")
    site.run("WHEEL=worse\n" + fix + "coterie snapshot save old.backup")
    assert count(1) == "15\n"
    count(14, code=1)
    site.run(uninstall)
    site.check_and_write()
    status = "plugin tallies: version 1 is enabled; missing on node1, node2, node3"
    until(lambda: status in site.run("coterie status || :"), "every node responds")
    site.run("coterie snapshot save absent.backup")

    site.run("for node in $NODES; do stop_node $node; done")
    assert "tallies is not installed" in site.run(f"coterie wal verify {site.data('node1')}")
    directories = " ".join(str(site.data(node)) for node in NODES)
    for command in (f"recover {directories} --data a", "snapshot restore old.backup --data b"):
        assert "--without-plugin tallies" in site.run(f"coterie {command}", code=1)
        site.run(f"coterie {command} --without-plugin tallies")
    site.run("coterie wal verify a/node1; coterie wal verify b/node1")
    site.run(uninstall)
    site.check_and_write()
    site.run(remove)
    assert "coterie plugin enable tallies" in count(1, code=1)
    site.run("coterie snapshot save new.backup; coterie snapshot restore new.backup --data c")
    site.check_and_write()


def test_the_way_back_from_a_plugin_that_never_returns(site):
    for name, loop in (("fixed", ""), ("faulty", "        while count.amount == 13: pass\n")):
        (site.directory / name).mkdir()
        module = install("tallies", "Tallies", site.directory / name) / "coterie_tallies.py"
        line = "        total = self"
        module.write_text(module.read_text().replace(line, loop + line))
    site.setup += "upgrade_node() { rm -rf $1/release; cp -r $WHEEL $1/release; }\n"

    count = partial(add_to_tally, site)

    def reports():
        logs = [(site.directory / node / "log").read_text() for node in NODES]
        return sum("in the code of the plugin 'tallies'" in log for log in logs)

    site.run("WHEEL=faulty; for node in $NODES; do upgrade_node $node; start_node $node; done")
    site.run("coterie member wait")
    site.check_and_write()
    count(1), count(13, code=1)
    until(lambda: reports() >= 2, "the reports of a majority", 60)
    site.run("WHEEL=fixed\n" + SCRIPTS["A plugin never returns"])
    assert count(1) == "15\n"
    site.check_and_write()


def test_rolling_restart_then_one_lost_disk_then_two(site):
    site.start()
    site.check_and_write()
    assert "tolerates 1 more node failure" in site.run(SCRIPTS["Rolling restart"])
    site.check_and_write()
    output = site.run("stop_node node2; coterie member wait --timeout 0", code=75)
    assert "node2 does not answer" in output
    assert "nodes that are down: node2" in site.run("coterie member remove node3", code=69)
    before = (site.data("node2") / "node.json").read_text()
    assert "tolerates 0 more node failures" in site.run(SCRIPTS["Replace a disk"])
    assert (site.data("node2") / "node.json").read_text() != before
    site.run("stop_node node3")  # now every write needs the refilled node
    site.check_and_write()

    site.run("stop_node node2")
    for node in NODES[1:]:
        shutil.rmtree(site.data(node))
    assert "Lost majority" in site.run("coterie member wait --timeout 0", code=69)
    site.run(SCRIPTS["Lost majority"] + SCRIPTS["Start the new cluster"])
    site.check_and_write()


def test_restore_after_the_hosts_and_their_keys_are_lost(site):
    site.start()
    site.run(
        "coterie user add web --allow 'queue:jobs:write' --out web.key\n"
        "coterie queue put jobs kept; coterie snapshot save before-upgrade.backup\n"
        "for node in $NODES; do stop_node $node; done; rm -r cluster $NODES\n"
        "coterie init --peers $PEERS --out cluster\n"
        "for node in $NODES; do mkdir -p $node/etc; cp -r cluster/$node $node/etc/coterie; done"
    )
    site.start()
    peek = "coterie queue peek jobs --keys web.key"
    assert "copy the 'cluster' line" in site.run(peek, code=77)
    site.run("sed -i '/^cluster /d' web.key; grep '^cluster ' cluster/admin.key >> web.key")
    assert "restores a backup" in site.run(peek, code=77)
    site.run(RESTORE)
    assert "kept" in site.run(peek)


def test_data_outlives_its_lost_keys(site):
    site.start()
    site.run(
        "coterie user add web --allow 'queue:jobs:write' --out web.key\n"
        "coterie queue put jobs kept\n"
        "for node in $NODES; do stop_node $node; done; rm -r cluster\n"
        "coterie init --peers $PEERS --out cluster\n"
        "for node in $NODES; do cp cluster/$node/* $node/etc/coterie; done\n"
        "sed -i '/^cluster /d' web.key; grep '^cluster ' cluster/admin.key >> web.key"
    )
    from_all_nodes = SCRIPTS["Lost majority"].replace("for node in node1;", "for node in $NODES;")
    site.run(from_all_nodes + SCRIPTS["Start the new cluster"])
    assert "kept" in site.run("coterie queue peek jobs --keys web.key")


def test_a_step_without_effect_fails_and_loses_nothing(site):
    site.start()
    site.run("coterie snapshot save before-upgrade.backup\n" + SCRIPTS["Restore"])
    site.check_and_write()
    no_stop, elsewhere = "stop_node() { :; }\n", "DATA=/var/lib/elsewhere\n"
    for mistake, section, code, message in (
        (no_stop, "Rolling restart", 1, "node1 is still running"),
        (no_stop, "Replace a disk", 1, "node2 is still running"),
        (no_stop, "Start the new cluster", 1, "node3 is still running"),
        ("NODES='node1 node2'\n", "Rolling restart", 1, "also has node3"),
        ("NODES='node1 node2 node3 nod4'\n", "Upgrade", 1, "has no node nod4"),
        ("NODES=\n", "Start the new cluster", 64, "Missing argument"),
        (elsewhere, "Replace a disk", 2, "elsewhere/node.json"),
        (elsewhere, "Start the new cluster", 1, "but new-data/node1 holds cluster"),
    ):
        assert message in site.run(mistake + SCRIPTS[section], code)
    assert (site.directory / "new-data").exists()
    site.check_and_write()


def test_a_removed_node_is_not_restarted(site):
    site.start()
    site.configure_to_join(4)
    site.run("start_node node4")
    site.run("coterie member wait --timeout 60")
    site.check_and_write()
    remove, _, rest = SCRIPTS["Remove a node"].partition("stop_node")
    site.run(remove)
    until(lambda: not (site.directory / "node4" / "active").exists(), "the service has ended")
    assert (site.directory / "node4" / "exits").read_text() == "76\n"
    site.run(f"node=node4; stop_node{rest}coterie member check $NODES --all")
    assert list(site.data("node4").iterdir()) == []
    site.check_and_write()


def test_a_dead_node_is_replaced_under_a_new_name(site):
    section = next(text for text in SECTIONS if text.startswith("Replace a dead node"))
    add, finish = re.findall(r"```sh\n(.*?)```", section, re.S)
    add = add.replace("$host:7001", site.addresses[3])
    site.start()
    site.check_and_write()
    site.run("stop_node node3")
    shutil.rmtree(site.data("node3"))
    site.run(add.replace("host1:7001,host2:7001", site.endpoints))
    site.run("mkdir -p node4/etc; cp -r cluster/node4 node4/etc/coterie; start_node node4")
    assert "tolerates 1 more node failure" in site.run(finish)
    site.run("coterie member check node1 node2 node4 --all")
    site.run("stop_node node1")  # now every write needs the new node
    site.check_and_write()


BAD_ROLLOUT = r"""
start_node() {
    case " $BROKEN " in *" $1 "*)
        echo 'cache_eviction = "seive"' >> $1/etc/coterie/coterie.toml; touch broken ;;
    esac
    ssh "$1" sudo systemctl enable --now coterie
}
"""
LATE_WAITS = r"""
coterie() {    # The node is dead and its loss is repaired before the script waits for it.
    if test "$1 $2" = "member wait" && test -e broken; then
        "$PYTHON" -P -m coterie member wait --allow-dead --timeout 90 || exit 99
        set -- "$@" --timeout 1
    fi
    "$PYTHON" -P -m coterie "$@"
}
"""
LOOPS = {
    "Rolling restart": (SCRIPTS["Rolling restart"], FIVE[1:]),
    "Upgrade": (SCRIPTS["Upgrade"], FIVE[1:]),
    "A plugin stops": (SCRIPTS["A plugin stops"], FIVE[1:]),
    "A plugin never returns": (SCRIPTS["A plugin never returns"], ["node2"]),
    "Start the new cluster": (f"coterie snapshot save before-upgrade.backup\n{RESTORE}", ["node2"]),
    "Replace a disk": (SCRIPTS["Replace a disk"], ["node2"]),
}
"""Each script, and the nodes that will not start again. It must stop at node2."""


@pytest.fixture
def five(tmp_path):
    site = Site(tmp_path, FIVE)
    site.env["COTERIE_REPAIR_AFTER"] = "10"
    try:
        site.start()
        yield site
    finally:
        site.run("for node in $NODES; do stop_node $node; done")
        until(lambda: processes_of(tmp_path) == [], "the nodes have exited")


def down(site):
    return [node for node in FIVE if not (site.directory / node / "active").exists()]


def test_every_loop_is_tested_on_five_nodes():
    with_loops = {name for name, script in SCRIPTS.items() if re.search(r"\bdo\b", script)}
    assert with_loops <= {*LOOPS, "Lost majority"}


@pytest.mark.parametrize("section", LOOPS)
def test_a_script_stops_at_a_node_that_does_not_come_back(five, section):
    script, broken = LOOPS[section]
    five.check_and_write()
    output = five.run(f"BROKEN='{' '.join(broken)}'{BAD_ROLLOUT}{LATE_WAITS}{script}", code=75)
    assert "timed out: node2 has not come back" in output
    assert down(five) == ["node2"]
    five.check_and_write()


def test_the_rolling_restart_of_earlier_runbooks_stops_too(five):
    script = SCRIPTS["Rolling restart"].replace("$node --timeout 600", "--timeout 25")
    output = five.run(f"BROKEN=$NODES{BAD_ROLLOUT}{script}", code=75)
    assert "timed out: node1 has not come back" in output
    assert down(five) == ["node1"]
    five.run("coterie member wait --timeout 60")  # Now node1 is dead from the start.


def test_a_wait_goes_on_once_a_new_node_replaces_the_silent_one(site):
    site.start()
    site.run("stop_node node3")
    site.configure_to_join(4)
    site.run("coterie member wait --timeout 60 & waiting=$!; start_node node4; wait $waiting")
    assert "node3 has not come back" in site.run("coterie member wait node3 --timeout 0", code=75)


def test_a_recovery_stops_at_a_host_that_does_not_respond(five):
    unreachable = 'stop_node() { test $1 != node2; ssh "$1" sudo systemctl disable --now coterie; }'
    five.run(f"{unreachable}\n{SCRIPTS['Lost majority']}", code=1)
    assert down(five) == ["node1"] and not (five.directory / "new-data").exists()
