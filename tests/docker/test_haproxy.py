"""The shipped haproxy.cfg, with a name server of its own and listeners in place of nodes."""

import contextlib
import os
import re
import shutil
import socket
import socketserver
import struct
import subprocess
import threading
from pathlib import Path

import pytest

from support.ports import find_free
from support.processes import until

CONFIG = (Path(__file__).parents[2] / "docker" / "haproxy.cfg").read_text()

pytestmark = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs haproxy")


class NameServer(socketserver.BaseRequestHandler):
    def handle(self):
        query, sock = self.request
        question, address = query[12 : query.index(0, 12) + 5], self.server.address
        known = bool(address) and question.endswith(b"\0\1\0\1")
        header = query[:2] + struct.pack("!5H", 0x8180 if address else 0x8183, 1, known, 0, 0)
        record = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4" + socket.inet_aton(address) if known else b""
        sock.sendto(header + question + record, self.client_address)


class Node(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError):
            self.request.sendall(self.server.server_address[0].encode())


class Echo(socketserver.BaseRequestHandler):
    """Responds to each byte with its port."""

    def handle(self):
        with contextlib.suppress(OSError):
            while self.request.recv(1):
                self.request.sendall(b"%d" % self.server.server_address[1])


class EchoServer(socketserver.ThreadingTCPServer):
    daemon_threads, request_queue_size = True, 256


def port_behind(connection):
    connection.sendall(b"?")
    return connection.recv(10)


class Balancer(contextlib.ExitStack):
    def serve(self, server):
        threading.Thread(target=self.enter_context(server).serve_forever, args=(0.05,)).start()
        self.callback(server.shutdown)
        return server

    def with_echoes(self, host):
        """The configuration for three nodes on this host."""
        ports = (self.serve(EchoServer(("127.0.0.1", 0), Echo)).server_address[1] for _ in "123")
        named = {f"host{n}:7001": f"{host}:{port}" for n, port in enumerate(ports, 1)}
        return re.sub(r"host\d:7001", lambda found: named[found[0]], CONFIG)

    def start(self, directory, config, wrapper=()):
        self.port, port = find_free(2)
        self.dns = self.serve(socketserver.UDPServer(("127.0.0.1", 0), NameServer))
        self.dns.address = ""
        for n in (1, 2):
            self.serve(socketserver.TCPServer((f"127.0.0.{n}", port), Node))
        name_server = f"nameserver test 127.0.0.1:{self.dns.server_address[1]}"
        config = config.replace("parse-resolv-conf", name_server).replace(":7001", f":{port}")
        (directory / "haproxy.cfg").write_text(config.replace(":7000", f"127.0.0.1:{self.port}"))
        self.log = directory / "log"
        with self.log.open("w") as log:
            command = [*wrapper, "haproxy", "-db", "-f", directory / "haproxy.cfg"]
            self.callback(self.enter_context(subprocess.Popen(command, stderr=log)).kill)

    def connect(self):
        with contextlib.suppress(ConnectionRefusedError):
            return self.enter_context(socket.create_connection(("127.0.0.1", self.port), 30))

    def reaches(self):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)) as s:
            return s.recv(20).decode()


def test_it_starts_without_addresses_and_follows_their_changes(tmp_path):
    with Balancer() as balancer:
        balancer.start(tmp_path, CONFIG.replace("libc,", ""))  # It would ask the real DNS.
        until(lambda: balancer.reaches() == "", "it listens")
        for balancer.dns.address in ("127.0.0.1", "127.0.0.2"):
            until(lambda: balancer.reaches() == balancer.dns.address, "the new address")


def test_a_name_from_the_hosts_file_outlasts_the_hold_time(tmp_path):
    with Balancer() as balancer:
        balancer.start(tmp_path, re.sub(r"host\d", "localhost", CONFIG).replace(" 1d", " 1s"))
        until(lambda: balancer.log.read_text().count("DOWN for maintenance") == 3, "DNS fails")
        assert balancer.reaches() == "127.0.0.1"


def test_it_uses_all_nodes_of_one_host_name(tmp_path):
    with Balancer() as balancer:
        balancer.start(tmp_path, balancer.with_echoes("nodes.test").replace("libc,", ""))
        balancer.dns.address = "127.0.0.1"
        until(lambda: balancer.log.read_text().count("is UP/READY") >= 3, "all have the address")
        until(lambda: len({port_behind(balancer.connect()) for _ in "123"}) == 3, "all serve")


def test_at_its_file_limit_it_keeps_its_connections_and_lets_new_ones_wait(tmp_path):
    limit = ["prlimit", "--nofile=300"]
    if os.geteuid() == 0:  # or haproxy raises the limit
        limit = ["setpriv", "--bounding-set=-sys_resource", *limit]
    with Balancer() as balancer:
        balancer.start(tmp_path, balancer.with_echoes("127.0.0.1"), limit)
        first = until(balancer.connect, "it listens")
        assert port_behind(first)
        *burst, last = (balancer.connect() for _ in range(160))
        last.settimeout(2)  # long enough for the checks to fail
        with pytest.raises(TimeoutError):
            port_behind(last)
        assert port_behind(first) and "DOWN" not in balancer.log.read_text()
        for connection in burst:
            connection.close()
        last.settimeout(30)
        assert last.recv(10)


def test_it_admits_ten_thousand_clients():
    assert not re.search(r"(?m)^ *maxconn", CONFIG)
    assert int(re.search(r"fd-hard-limit (\d+)", CONFIG)[1]) > 2 * 10_000 * 3 * 3
