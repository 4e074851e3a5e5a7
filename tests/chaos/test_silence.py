"""A machine that loses its power closes no connection: the other side must see that by itself."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest
import zmq

from coterie.bench.verification.chaos.namespaces import inside, missing
from coterie.bench.verification.chaos.network import Host, Network
from coterie.bench.verification.chaos.switch import Link
from coterie.bus.zeromq.options import RawSocket, new_socket

from support.processes import DEADLINE_S, clean_environment, until

DEADLINE_MS = int(DEADLINE_S * 1000)


def socket_on(host: Host, kind: int, stack: ExitStack) -> RawSocket:
    """ZeroMQ's thread begins with a context's first socket, in the network of who makes that."""
    context = zmq.Context()
    stack.callback(context.destroy, linger=0)
    return inside(host.namespace, lambda: new_socket(context, kind, "", max_bytes=1024))


def test_connections_that_fell_silent_are_given_up_and_made_anew() -> None:
    if why := missing():
        pytest.skip(why)
    with closing(Network(clean_environment())) as network, ExitStack() as stack:
        node, client = network.add("node"), network.add("client")
        endpoint = f"tcp://{node.address}:7001"
        router = socket_on(node, zmq.ROUTER, stack)
        inside(node.namespace, lambda: router.bind(endpoint))
        dealers = {name: socket_on(client, zmq.DEALER, stack) for name in ("idle", "sending")}
        for dealer in dealers.values():
            dealer.immediate = 1  # writable only while connected
            dealer.connect(endpoint)
            assert dealer.poll(DEADLINE_MS, zmq.POLLOUT)
            dealer.send(b"hello")
            assert router.poll(DEADLINE_MS)
            router.send_multipart(router.recv_multipart())
            assert dealer.poll(DEADLINE_MS)  # with the echo TCP has acknowledged all it sent

        network.set(network.hosts, network.hosts, Link(cut=True))
        dealers["sending"].send(b"lost")
        for name, dealer in dealers.items():
            until(lambda at=dealer: not at.poll(0, zmq.POLLOUT), f"the {name} one given up")

        network.heal()
        for dealer in dealers.values():
            assert dealer.poll(DEADLINE_MS, zmq.POLLOUT)
            dealer.send(b"again")
            assert router.poll(DEADLINE_MS)
            assert router.recv_multipart()[1:] == [b"again"]
