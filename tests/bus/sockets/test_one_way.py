"""A frame that `OneWaySocket.send` has accepted is in the kernel, on the right connection."""

import contextlib
import os
import select
import socket
import sys

import pytest
import zmq

from coterie.bus import one_way
from coterie.bus.one_way import OneWaySocket

from support.processes import until

SERVER_PUBLIC, SERVER_SECRET = zmq.curve_keypair()


@contextlib.contextmanager
def connected(address="tcp://127.0.0.1:*", encrypted=False):
    def secure(raw, endpoint):
        if encrypted:
            raw.curve_serverkey = SERVER_PUBLIC
            raw.curve_publickey, raw.curve_secretkey = zmq.curve_keypair()

    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        router.rcvtimeo = 10_000
        if encrypted:
            router.curve_server = True
            router.curve_secretkey = SERVER_SECRET
        router.bind(address)
        sender = OneWaySocket(context, (router.last_endpoint.decode(), ""), secure)
        with contextlib.closing(sender):
            yield sender, router


@pytest.mark.parametrize("address", ["tcp://127.0.0.1:*", "ipc://*"])
def test_a_partial_write_ends_the_connection(address):
    with connected(address) as (sender, router):
        until(lambda: sender.send(b"first"), "it has connected")
        assert router.recv_multipart()[1] == b"first"
        assert not sender.send(bytes(64 << 20))
        assert not sender.send(b"next")


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")
def test_an_encrypted_frame_is_not_sent_until_it_is_written(monkeypatch):
    monkeypatch.setattr(one_way, "HANDOVER_MS", 300)
    with connected(encrypted=True) as (sender, router):
        until(lambda: sender.send(b"first"), "it has connected")
        assert router.recv_multipart()[1] == b"first"
        with monkeypatch.context() as patch:  # as if the I/O thread stalled with the frame
            patch.setattr(one_way, "raw_send", lambda *_: None)
            assert not sender.send(b"second")
        assert not sender.send(b"third")


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_CORK")
@pytest.mark.parametrize("counts_bytes", [True, False], ids=["Linux", "gVisor"])
def test_only_linux_itself_is_trusted_to_flush(counts_bytes, monkeypatch):
    if not counts_bytes:
        monkeypatch.setattr(one_way, "bytes_written", lambda _: 0)
    with connected() as (sender, router):
        until(lambda: sender.send(b"first"), "it has connected")
        assert sender._stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_CORK) == counts_bytes
        assert router.recv_multipart()[1] == b"first"


def test_a_reused_descriptor_is_neither_written_to_nor_kept(monkeypatch):
    def duplicate_after_reuse(descriptor, dup=os.dup):
        router.close()
        until(sender._has_event, "the disconnect is reported")
        reused.append(descriptor)
        return dup(writing)

    reused = []
    reading, writing = os.pipe()
    with connected() as (sender, router), monkeypatch.context() as patch:
        patch.setattr(os, "dup", duplicate_after_reuse)
        until(lambda: sender.send(b"frame") or reused, "it has connected")
        assert not sender.send(b"frame")
    os.close(writing)
    with open(reading, "rb") as pipe:
        assert select.select([pipe], [], [], 0)[0], "a duplicate is still open"
        assert pipe.read() == b""


def test_a_sender_that_was_idle_notices_a_disconnect():
    with connected() as (sender, router):
        until(lambda: sender.send(b"first"), "it has connected")
        assert router.recv_multipart()[1] == b"first"
        router.close()
        until(sender._has_event, "ZeroMQ has noticed")
        assert not sender.send(b"next")
