"""What the frameworks' `*_suite.py` share. Each is a program and a pytest plugin."""

import os
import re
import subprocess
import sys
import uuid
from pathlib import Path

import coterie


def new_url():
    """A namespace of its own, on the cluster that `run` has started."""
    assert os.environ["COTERIE_ENDPOINTS"]
    return f"coterie:///{uuid.uuid4().hex}"


def rewrite(pattern, replacement, folder="tests"):
    found = 0
    for path in Path(folder).rglob("*.py"):
        text, count = re.subn(pattern, replacement, path.read_text())
        path.write_text(text)
        found += count
    if not found:
        sys.exit(f"The tests no longer contain {pattern!r}. Update {sys.argv[0]}.")


def deselect(config, items, excluded):
    dropped = [item for item in items if item.originalname in excluded]
    config.hook.pytest_deselected(items=dropped)
    items[:] = [item for item in items if item not in dropped]


def run(plugin, arguments):
    with coterie.LocalCluster(1) as cluster:
        # Nothing else is inherited, so no variable can name another server.
        env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}
        env["COTERIE_ENDPOINTS"] = ",".join(cluster.endpoints)
        command = [sys.executable, "-m", "pytest", "-p", plugin, "-ra", "--timeout=120"]
        return subprocess.call([*command, *arguments], env=env)
