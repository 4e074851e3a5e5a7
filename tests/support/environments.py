"""Runs whole suites as commands, also in other environments and with conda-forge's programs."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tarfile

import pytest

from support.releases import ROOT


def succeed(*command, cwd=ROOT, **variables):
    """Run a command, and expect it to succeed. Its children end with it, also at a timeout."""
    # An inner pytest must not take itself for a worker of the outer one.
    env = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
    env |= {name: str(value) for name, value in variables.items()}
    with subprocess.Popen(list(map(str, command)), cwd=cwd, env=env, process_group=0) as process:
        try:
            assert process.wait() == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def path_with(folder):
    return f"{folder}{os.pathsep}{os.environ['PATH']}"


def from_conda_forge(directory, package):
    """Install a package in `directory`, and return the folder of its programs."""
    if not shutil.which("micromamba"):
        pytest.skip(f"needs micromamba, to install {package}")
    create = ["micromamba", "create", "-q", "-y", "--override-channels", "-c", "conda-forge"]
    succeed(*create, "-p", directory, package)
    return directory / "bin"


class Environment:
    """A new virtual environment. A command that fails in it fails the test."""

    def __init__(self, directory, python=sys.executable):
        self._directory = directory
        succeed(python, "-m", "venv", directory / "venv")

    def run(self, *command, **options):
        succeed(*command, PATH=path_with(self._directory / "venv/bin"), **options)

    def install(self, *requirements):
        self.run("pip", "install", "--quiet", *requirements)

    def source_of(self, package, version):
        """Download and unpack a package's source distribution, and return its folder."""
        options = ["--quiet", "--no-deps", "--no-binary", package, "--dest", self._directory]
        self.run("pip", "download", *options, f"{package}=={version}")
        with tarfile.open(self._directory / f"{package}-{version}.tar.gz") as archive:
            archive.extractall(self._directory, filter="data")
        return self._directory / f"{package}-{version}"
