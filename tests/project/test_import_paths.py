"""Every import path that the latest release's manual or examples used still works."""

import pkgutil
import subprocess

import pytest

from support.import_paths import import_paths
from support.releases import PREVIOUS

USERS_READ = ("README.md", "CHANGELOG.md", "docs/*.md", "examples", "docker")

NEEDS_DJANGO_6 = "coterie.clients.contrib.django_tasks"
"""The contract tests that `tests/frameworks` runs import this one."""


def is_importable(path):
    try:
        pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return False
    return True


def test_the_paths_of_the_release_can_be_imported(root):
    every_line = ["git", "-C", root, "grep", "-hI", "", PREVIOUS, "--", *USERS_READ]
    done = subprocess.run(every_line, capture_output=True, encoding="utf-8")
    if done.returncode:
        pytest.skip(f"commit {PREVIOUS} is not in the git history: git fetch --unshallow")
    paths = {path for path in import_paths(done.stdout) if not path.startswith(NEEDS_DJANGO_6)}
    assert "coterie.protocols.plugin.Replicated" in paths
    assert sorted(path for path in paths if not is_importable(path)) == []


@pytest.mark.parametrize(
    "text",
    [
        "from coterie.protocols.faults import PluginError",
        "from coterie.protocols.plugin import (\n    Port as Engine,\n    Gone,\n)",
        "from coterie import Gone",
        'beat_scheduler = "coterie.clients.contrib.celery.beat:Gone"',
        "| `coterie.protocols.errors` | `Code`, `Gone` |",
    ],
)
def test_a_path_that_is_gone_is_detected(text):
    assert not all(map(is_importable, import_paths(text)))
