"""Database servers on loopback. Each function yields Django's settings for its new server."""

import contextlib
import glob
import os
import shutil
import socket
import subprocess
import tempfile

from support.ports import find_free
from support.processes import until


@contextlib.contextmanager
def postgresql():
    programs, (port,) = max(glob.glob("/usr/lib/postgresql/*/bin")), find_free(1)
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as data:

        def run(program, *arguments):
            command = [f"{programs}/{program}", "-D", data, *arguments]
            subprocess.run(command, user=user, cwd=data, check=True, stdout=subprocess.DEVNULL)

        if user:
            shutil.chown(data, user)
        run("initdb", "--no-sync", "-U", "postgres", "-A", "trust")
        run("pg_ctl", "-o", f"-h 127.0.0.1 -p {port} -k {data} -F", "-l", f"{data}/log", "start")
        try:
            yield _settings("postgresql", port, "postgres")
        finally:
            run("pg_ctl", "-m", "immediate", "stop")


@contextlib.contextmanager
def mysql(programs):
    (port,) = find_free(1)

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with tempfile.TemporaryDirectory() as data:
        command = [f"{programs}/mysqld", "--no-defaults", "--user=root", f"--datadir={data}"]
        command += ["--skip-log-bin", "--innodb-flush-log-at-trx-commit=0"]
        subprocess.run([*command, "--initialize-insecure"], check=True)
        command += ["--bind-address=127.0.0.1", f"--port={port}", f"--socket={data}/socket"]
        with subprocess.Popen([*command, "--mysqlx=OFF"]) as server:
            try:
                until(is_listening, "MySQL", 60)
                yield _settings("mysql", port, "root")
            finally:
                server.kill()


def _settings(vendor, port, user):
    return {
        "ENGINE": f"django.db.backends.{vendor}",
        "HOST": "127.0.0.1",
        "PORT": port,
        "USER": user,
    }
