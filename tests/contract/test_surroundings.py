"""Neither SIGHUP nor a variable that a platform sets stops a node or a command."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

import coterie

pytestmark = pytest.mark.slow

NOTICE = "ignored SIGHUP"
COTERIE = [sys.executable, "-P", "-u", "-m", "coterie"]
ON_TERMINAL = "import os, sys; os.login_tty(0); os.execv(sys.argv[1], sys.argv[1:])"


def linked(name):
    """What Kubernetes sets for a Service of this name, and Docker for a link."""
    prefix = name.upper().replace("-", "_")
    url = "tcp://127.0.0.9:80"
    values = {"SERVICE_HOST": "127.0.0.9", "SERVICE_PORT": "80", "SERVICE_PORT_HTTP": "80"}
    values |= {"PORT": url, "PORT_80_TCP": url, "PORT_80_TCP_PROTO": "tcp"}
    values |= {"PORT_80_TCP_PORT": "80", "PORT_80_TCP_ADDR": "127.0.0.9"}
    values |= {"NAME": f"/shop_web_1/{name}", "ENV_COTERIE_NAME": "other"}
    return {f"{prefix}_{suffix}": value for suffix, value in values.items()}


class Commands:
    """Runs commands in one directory, with their output in one file."""

    def __init__(self, directory, stack, until):
        self.until = until
        self.directory = directory
        self.stack = stack
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("COTERIE_")}

    def start(self, *arguments, before=(), stdin=subprocess.DEVNULL):
        with open(self.directory / "output", "a") as output:
            process = subprocess.Popen(
                [*before, *COTERIE, *map(str, arguments)],
                cwd=self.directory,
                env=self.environment,
                stdin=stdin,
                stdout=output,
                stderr=output,
                # The tests may themselves run under nohup.
                preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),
            )
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def output(self):
        return (self.directory / "output").read_text()

    def await_output(self, process, text):
        self.until(lambda: text in self.output() or process.poll() is not None, text)
        assert text in self.output()


@pytest.fixture
def commands(tmp_path, until):
    with contextlib.ExitStack() as stack:
        yield Commands(tmp_path, stack, until)


def settings(ports):
    return 'peers = ["node1=127.0.0.1:{}:{}:{}"]\nhttp_port = {}\n'.format(*ports)


def check_serves(port):
    with coterie.Client(f"tcp://127.0.0.1:{port}") as client, client.lock("a") as grant:
        assert grant.token


def test_a_node_outlasts_sighup_from_its_start_to_its_exit(commands, free_ports, until):
    ports = free_ports(4)
    os.mkfifo(commands.directory / "settings")
    node = commands.start("node", "--config", "settings")
    with open(commands.directory / "settings", "w") as file:  # The node is reading it now.
        node.send_signal(signal.SIGHUP)
        file.write(settings(ports))
    commands.await_output(node, NOTICE)

    def hang_up_until(condition):
        def is_done():
            node.send_signal(signal.SIGHUP)
            return node.poll() is not None or condition()

        until(is_done, "the node's next step")

    hang_up_until(lambda: "msg=healthy" in commands.output())
    logged = commands.output().count(NOTICE)
    hang_up_until(lambda: commands.output().count(NOTICE) > logged + 1)
    check_serves(ports[0])
    node.terminate()
    hang_up_until(lambda: False)
    assert node.returncode == 0, commands.output()


def test_up_outlasts_sighup(commands, free_base):
    port = free_base(1)
    up = commands.start("up", "--nodes", 1, "--port", port)
    commands.await_output(up, "stops the nodes")
    up.send_signal(signal.SIGHUP)
    commands.await_output(up, NOTICE)
    check_serves(port)
    up.terminate()
    assert up.wait(30) == 0


def test_up_stops_its_nodes_when_its_terminal_closes(commands, free_base):
    port = free_base(1)
    outside, inside = os.openpty()
    with open(outside, "rb", buffering=0) as screen:
        before = [sys.executable, "-c", ON_TERMINAL]
        up = commands.start("up", "--nodes", 1, "--port", port, before=before, stdin=inside)
        os.close(inside)
        next(line for line in screen if b"stops the nodes" in line)
        up.send_signal(signal.SIGHUP)
        next(line for line in screen if NOTICE.encode() in line)
        check_serves(port)
    up.wait(30)
    assert "msg=stop" in (commands.directory / "coterie-data/node1.log").read_text()


def test_the_variables_of_services_and_links_are_no_settings(commands, free_ports, free_base):
    for name in ("coterie", "coterie-http", "coterie-peers", "coterie-data", "coterie-keys"):
        commands.environment |= linked(name)
    ports = free_ports(4)
    (commands.directory / "coterie.toml").write_text(settings(ports))
    assert commands.start("config", "check", "coterie.toml").wait(60) == 0, commands.output()
    assert str(ports[3]) in commands.output(), "the file's value counts"
    node = commands.start("node", "--config", "coterie.toml")
    commands.await_output(node, "msg=healthy")
    assert commands.start("status", "--endpoints", f"127.0.0.1:{ports[0]}").wait(60) == 0
    up = commands.start("up", "--nodes", 1, "--port", free_base(1), "--data", "local")
    commands.await_output(up, "stops the nodes")
    up.terminate()
    assert up.wait(30) == 0


@pytest.mark.parametrize(
    ("variable", "value"), [("COTERIE_HTTP_PORT", "http://host:80"), ("COTERIE_NAME", "/a/b")]
)
def test_a_mistyped_variable_is_still_refused(commands, free_ports, variable, value):
    commands.environment[variable] = value
    (commands.directory / "coterie.toml").write_text(settings(free_ports(4)))
    assert commands.start("config", "check", "coterie.toml").wait(60) == 64
    assert variable in commands.output()
