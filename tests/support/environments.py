"""Virtual environments and conda-forge's programs, for tests that need other packages than ours."""

import os
import shutil
import subprocess
import sys
import tarfile

import pytest

from support.releases import ROOT


def from_conda_forge(directory, package):
    """Install a package in `directory`, and return the folder of its programs."""
    if not shutil.which("micromamba"):
        pytest.skip(f"needs micromamba, to install {package}")
    create = ["micromamba", "create", "-q", "-y", "--override-channels", "-c", "conda-forge"]
    subprocess.run([*create, "-p", directory, package], check=True)
    return directory / "bin"


class Environment:
    """A new virtual environment. A command that fails in it fails the test."""

    def __init__(self, directory, python=sys.executable):
        self._directory = directory
        subprocess.run([python, "-m", "venv", directory / "venv"], check=True)

    def run(self, *command, cwd=ROOT, **variables):
        # An inner pytest must not take itself for a worker of the outer one.
        env = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
        env["PATH"] = f"{self._directory}/venv/bin{os.pathsep}{env['PATH']}"
        env |= {name: str(value) for name, value in variables.items()}
        assert subprocess.call(list(map(str, command)), cwd=cwd, env=env) == 0

    def install(self, *requirements):
        self.run("pip", "install", "--quiet", *requirements)

    def source_of(self, package, version):
        """Download and unpack a package's source distribution, and return its folder."""
        options = ["--quiet", "--no-deps", "--no-binary", package, "--dest", self._directory]
        self.run("pip", "download", *options, f"{package}=={version}")
        with tarfile.open(self._directory / f"{package}-{version}.tar.gz") as archive:
            archive.extractall(self._directory, filter="data")
        return self._directory / f"{package}-{version}"
