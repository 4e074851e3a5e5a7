"""Machines die and are replaced under load, as in an autoscaling group, with no operator."""

import contextlib
import subprocess
import sys
import threading
import urllib.request

import pytest

import coterie

pytestmark = pytest.mark.slow


class Group:
    def __init__(self, directory, stack, has_zones, free_ports, until):
        self._free_ports, self._until = free_ports, until
        self._directory, self._stack, self._has_zones = directory, stack, has_zones
        self.machines = []

    def _address(self, number):
        return "127.0.0.1:{}:{}:{}".format(*self.machines[number][0][:3])

    def endpoints(self):
        return [f"127.0.0.1:{ports[0]}" for ports, _ in self.machines[-3:]]

    def _launch(self, number, *flags):
        ports = self.machines[number][0]
        flags += ("--zone", "abc"[number % 3]) if self._has_zones else ()
        flags += ("--name", f"vm{number}", "--data", f"{self._directory}/{number}")
        command = [sys.executable, "-m", "coterie", "node", "--http-port", str(ports[3]), *flags]
        log = self._stack.enter_context(open(self._directory / f"vm{number}.log", "w"))  # noqa: SIM115
        self.machines[number][1] = node = self._stack.enter_context(
            subprocess.Popen(command, stderr=log)
        )
        self._stack.callback(node.kill)

    def start(self):
        self.machines = [[self._free_ports(4), None] for _ in range(3)]
        for number in range(3):
            self._launch(number, "--peers", ",".join(f"vm{n}={self._address(n)}" for n in range(3)))
        self._until(
            lambda: all(map(self.is_healthy, range(3))), "the first machines are healthy", 90
        )

    def replace_oldest(self):
        self.machines[-3][1].kill()
        running, number = self.endpoints()[1:], len(self.machines)
        self.machines.append([self._free_ports(4), None])
        self._launch(number, "--join", ",".join(running), "--bind", self._address(number))
        self._until(lambda: self.is_healthy(number), f"vm{number} is healthy", 120)

    def is_healthy(self, number):
        url = f"http://127.0.0.1:{self.machines[number][0][3]}/health"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError), opener.open(url, timeout=5):
            return True
        return False


@pytest.mark.parametrize("has_zones", [False, True])
def test_ten_machines_in_a_row_are_replaced_and_nothing_is_lost(
    tmp_path, has_zones, free_ports, until
):
    written, errors, done = [], [], threading.Event()

    def write():
        try:
            while not done.wait(0.01):
                number = len(written)
                client.queue(f"jobs{number % 12}").put(b"%d" % number)
                client.cache("pages")[str(number)] = b"page"
                written.append(number)
        except coterie.CoterieError as error:
            errors.append(error)

    with contextlib.ExitStack() as stack:
        group = Group(tmp_path, stack, has_zones, free_ports, until)
        group.start()
        client = stack.enter_context(coterie.Client(group.endpoints()))
        with client.lock("leader") as grant:
            (writer := threading.Thread(target=write)).start()
            stack.callback(writer.join)
            stack.callback(done.set)
            for _ in range(10):
                count = len(written)
                group.replace_oldest()
                assert not errors and len(written) > count
            done.set()
            writer.join()
            with coterie.Client(group.endpoints()) as other:
                assert not other.lock("leader").acquire(blocking=False)
                assert sum(other.queue(f"jobs{n}").qsize() for n in range(12)) == len(written)
                assert len(other.cache("pages").get_many(list(map(str, written)))) == len(written)
            assert not errors and grant.token
