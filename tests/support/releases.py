"""Runs programs and nodes with a released coterie or with this checkout."""

import os
import re
import shutil
import subprocess
import sys
import time
from datetime import datetime
from pathlib import Path

RELEASES = {
    "b7ca848": 1,
    "95bde2d": 2,
    "9fbc5f7": 3,
    "c851c739": 4,
    "cb93b509": 5,
    "cee929fc": 6,
    "d047d2ed": 7,
    "635a6bf4": 8,
    "7f05062f": 9,
    "ba45b306": 10,
}
"""The cluster version of each released commit."""

*_, PREVIOUS = RELEASES
"""The newest release."""

BODY_FILES_SINCE = 3
FULL_DISKS_SINCE = 4
NODE_KEYS_SINCE = 5
USER_UPDATES_SINCE = 5
APPLICATIONS = ("application.py", *(f"application_{n}.py" for n in range(2, 11)))
"""One program for the features of each cluster version."""

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ROOT / "tests" / "compat" / "programs"
FIXTURES = ROOT / "tests" / "compat" / "fixtures"

README_OUTPUT = r"fencing token \d+\nb'photo-1.jpg'\nb'1.10'\n"

ENTRY_POINTS = """[coterie.protocols]
ratelimit = coterie_ratelimit:RateLimit
tallies = coterie_tallies:Tallies
"""


class Installation:
    """A PYTHONPATH directory with coterie from `source` and the example plugins of `plugins`."""

    def __init__(self, directory, source=ROOT, plugins=None):
        self.directory = directory
        self.env = {"PYTHONPATH": str(directory)}
        metadata = directory / "examples-1.dist-info"
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text("Name: examples\nVersion: 1\n")
        (metadata / "entry_points.txt").write_text(ENTRY_POINTS)
        for module in (plugins or source).glob("examples/*/coterie_*.py"):
            shutil.copy(module, directory)
        (directory / "coterie").symlink_to(source)
        version = re.search(r"^version = (.*)", (source / "setup.cfg").read_text(), re.M)[1]
        self.version = version
        metadata = directory / f"coterie-{version}.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Name: coterie\nVersion: {version}\n")

    def customize(self, source):
        """Run `source` at the start of every process."""
        with open(self.directory / "sitecustomize.py", "a") as file:
            print(source, file=file)

    def rewind_clock(self, release):
        """Go back to when a release's fixtures were written, because their TTLs run on."""
        written = datetime.fromisoformat((FIXTURES / release / "written.txt").read_text().strip())
        age_s = time.time() - written.timestamp()
        self.customize(f"import time; time.time = lambda real=time.time: real() - {age_s}")

    def configure_raft(self, **defaults):
        fields = "; ".join(f"{name}: int = {value}" for name, value in defaults.items())
        self.customize(
            "from coterie.protocols.raft import settings\n"
            f"class Settings(settings.Settings, frozen=True): {fields}\n"
            "settings.Settings = Settings"
        )

    def start(self, *arguments, **options):
        env = {k: v for k, v in os.environ.items() if not k.startswith("COTERIE_")} | self.env
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [sys.executable, *map(str, arguments)]
        return subprocess.Popen(command, env=env, cwd=self.directory, text=True, **pipes | options)

    def run(self, *arguments):
        return finish(self.start(*arguments))

    def application(self, step, endpoints, release="b7ca848"):
        """Run a step of the programs that use the features of a release."""
        for program in APPLICATIONS[: RELEASES[release]]:
            self.run(PROGRAMS / program, step, ",".join(endpoints))


def readme_example(endpoint):
    """The README's program, for a test's own cluster in place of the default one."""
    example = (ROOT / "README.md").read_text().split("```python\n")[1].partition("```")[0]
    assert example.count("Client()") == 1
    return example.replace("Client()", f"Client({endpoint!r})")


def finish(process):
    """Close the input of a process, expect it to succeed and return its output."""
    try:
        output, errors = process.communicate(timeout=120)
    finally:
        process.kill()
    assert process.returncode == 0, errors
    return output


def export_release(directory, release="b7ca848"):
    """Extract a released commit from git history. Returns False if it is not available."""
    if not shutil.which("git"):
        return False
    archive = subprocess.run(["git", "-C", ROOT, "archive", release], capture_output=True)
    if archive.returncode == 0:
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return archive.returncode == 0
