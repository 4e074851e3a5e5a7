"""A node with keys needs neither queues, nor the cache, nor topics."""

import pytest

from coterie import PermissionDenied

from support.clusters import new_cluster
from support.users import User, run

ABSENT = {"queue", "mesi", "_topic"}
SITE = f"""
from coterie.nodes import plugins
builtin = plugins.builtin
plugins.builtin = lambda *a, **k: [one for one in builtin(*a, **k) if one.name not in {ABSENT}]
"""


@pytest.mark.slow
def test_locks_status_and_metrics_work(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SITE)
    with new_cluster(1, keys=True, env={"PYTHONPATH": str(tmp_path)}) as cluster:
        user = User(cluster, "lock:a:write")
        with user.client() as client, client.lock("a"):
            with pytest.raises(PermissionDenied):
                client.lock("b").acquire()
            assert client.status()
            protocols = user.http("GET", "/metrics").json["protocols"]
            assert protocols["lock"]["held"] == 1 and ABSENT.isdisjoint(protocols)
            text = user.http("GET", "/metrics?format=prometheus").body
            assert b"coterie_lock_held" in text and b"coterie_queue" not in text
        assert user.http("POST", "/lock/a").json["token"]
        assert user.http("GET", "/api/cluster").status == 200
        assert run(cluster, "status", key=user.key).exit_code == 0
        assert run(cluster, "user", "remove", user.name).exit_code == 0
        assert run(cluster, "status", "--json").exit_code == 0
