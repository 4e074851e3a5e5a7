"""The latest release's names, signatures, flags, routes and metrics remain.

`released_exceptions.toml` lists the changes that have an upgrade step.
"""

import re
import tomllib
from pathlib import Path

from coterie.protocols.versions import CLUSTER_VERSION

from support.clusters import new_cluster
from support.releases import FIXTURES, PREVIOUS, PROGRAMS, Installation

EXCEPTIONS = tomllib.loads(Path(__file__).with_name("released_exceptions.toml").read_text())


def is_about(listed, fact):
    """A listed name also stands for its parameters and members."""
    return re.match(rf"{re.escape(listed)}($|[ (.])", fact) is not None


def test_only_the_listed_facts_are_gone(tmp_path):
    with new_cluster(1) as cluster:
        present = Installation(tmp_path).run(PROGRAMS / "surface.py", cluster.http[0])
    surface = (FIXTURES / PREVIOUS / "surface.txt").read_text()
    # This default means "the newest version".
    released = re.sub(r"(?<=Moment\(cluster_version=)\d+", str(CLUSTER_VERSION), surface)
    gone = set(released.splitlines()) - set(present.splitlines())
    listed = [fact for entry in EXCEPTIONS.get("surface", ()) for fact in entry["facts"]]
    unlisted = sorted(fact for fact in gone if not any(is_about(one, fact) for one in listed))
    assert not unlisted, "\n".join(["These are gone:", *unlisted])
    stale = [one for one in listed if not any(is_about(one, fact) for fact in gone)]
    assert not stale, "\n".join(["These exceptions are stale:", *stale])


def test_documented_module_commands_remain(tmp_path):
    today = Installation(tmp_path)
    assert "Usage" in today.run("-m", "coterie.bench.fuzz", "--help")
