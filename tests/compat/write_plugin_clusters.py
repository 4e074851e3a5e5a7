"""Records the disks of clusters with third-party plugins, from before cluster version 9.

It needs git history, and runs the engines and test plugins of the last release that could write
those versions. `Engines(recording=...)` opens the result.
"""

import lzma
import sys
import tempfile
from functools import partial
from pathlib import Path

import msgspec

RELEASE = "7f05062f"


def scenarios():
    """Everything that is imported here is the release's."""
    from test_plugin_changes import Add, ControlDemo, Demo, add, open_session
    from test_plugin_journals import picky, sell_before_the_upgrade

    from coterie.protocols.plugin import Cancel
    from coterie.protocols.session.messages import CleanUpSession, EndSession

    from support.plugin_engines import Engines
    from support.sales_plugin import code, save, sell

    def partitioned(version):
        cluster = Engines(Demo, version=version, digest_operations=2)
        add(cluster, 50), add(cluster, 0)
        cluster.call("session", 0, CleanUpSession(1))
        return cluster

    def in_a_session(cancels):
        cluster = Engines(ControlDemo, version=5)
        session = open_session(cluster)
        cluster.call("demo", 0, Add(2_500), session=session)
        if cancels:
            cluster.call("demo", 0, Cancel(cluster.sequence), session=session)
        else:
            cluster.call("session", 0, EndSession(session), turns=50)
        return cluster

    def without_checksums():
        cluster = Engines(code(), version=6)
        sell(cluster, 8)
        return cluster

    def stopped():
        cluster = Engines(code(apply=picky), version=7, digest_operations=1)
        sell(cluster, 8), sell(cluster, 3)
        save(cluster)
        return cluster

    unsavable = code(None, snapshot=lambda _: {}[1])
    return {
        "demo in a partition at version 5": partial(partitioned, 5),
        "demo in a partition at version 6": partial(partitioned, 6),
        "demo with a cancel at version 5": partial(in_a_session, cancels=True),
        "demo with an ended session at version 5": partial(in_a_session, cancels=False),
        "a sale of 8 at version 6": without_checksums,
        "sales of 8 and 3, which raised at version 7": stopped,
        "60 sales that n2 skipped at version 7": partial(sell_before_the_upgrade, code(None), []),
        "220 unsaved sales at version 7": partial(
            sell_before_the_upgrade, unsavable, [unsavable], count=220
        ),
    }


def record(source, target):
    sys.path[:0] = [str(source / "tests"), str(source / "tests/protocols/plugin_hosting")]
    disks = {}
    for name, run in scenarios().items():
        cluster = run()
        cluster.run(30)
        disks[name] = cluster.records, list(cluster.files.items()), cluster.sequence
    target.write_bytes(lzma.compress(msgspec.msgpack.encode(disks)))


def run_in_release(work):
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    from support.releases import FIXTURES, Installation, export_release

    (source := work / RELEASE).mkdir()
    assert export_release(source, RELEASE), f"{RELEASE} is not in the git history"
    target = FIXTURES / RELEASE / "plugin_clusters.msgpack.xz"
    Installation(work / "installed", source).run(Path(__file__).resolve(), source, target)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        record(*map(Path, sys.argv[1:]))
    else:
        with tempfile.TemporaryDirectory() as name:
            run_in_release(Path(name))
