"""Three RabbitMQ nodes, through pika. Queues are quorum queues, and puts wait for confirms."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any

import pika
from pika.adapters.asyncio_connection import AsyncioConnection

from ....nodes.ports import find_free
from .. import workloads as w
from .base import HOST, System

PREFETCH = 100
QUEUES = ("jobs", "paced", "drained", "unread")
PERSISTENT = pika.BasicProperties(delivery_mode=2)
QUORUM = {"x-queue-type": "quorum"}
START_S = 120.0

UNWRAPPED = {"/usr/sbin/rabbitmq-server": "/usr/lib/rabbitmq/bin/rabbitmq-server"}
"""The script of a system package switches to the service's user and directories."""


class Rabbitmq(System):
    durability = "3 nodes, quorum queues, fsync on a majority before a confirm; unconfirmed acks"

    async def start(self) -> None:
        epmd_port, *ports = find_free(7)
        self._parameters = pika.ConnectionParameters(HOST, ports[0], heartbeat=0)
        self.spawn(f"epmd -address {HOST} -port {epmd_port}")
        names = [f"bench{number}@localhost" for number in range(3)]
        cookie = secrets.token_hex(16)
        for name, port, peer_port in zip(names, ports[:3], ports[3:], strict=True):
            self._spawn_node(name, names, cookie, epmd_port, port, peer_port)
        for port in ports[:3]:
            await self.wait_until_ready(partial(self._read_version, port), START_S)
        with self._channel() as channel:
            for queue in QUEUES:
                channel.queue_declare(queue, durable=True, arguments=QUORUM)

    def _spawn_node(
        self, name: str, names: list[str], cookie: str, epmd_port: int, port: int, peer_port: int
    ) -> None:
        settings = [
            f"listeners.tcp.default = {HOST}:{port}",
            f"distribution.listener.interface = {HOST}",
            "cluster_formation.peer_discovery_backend = classic_config",
            *(f"cluster_formation.classic_config.nodes.{n} = {x}" for n, x in enumerate(names)),
        ]
        program = shutil.which("rabbitmq-server") or "rabbitmq-server"
        self.spawn(
            UNWRAPPED.get(program, program),
            files={"rabbitmq.conf": "\n".join(settings) + "\n", "plugins": "[].\n"},
            variables={
                "HOME": "{directory}",
                "LANG": "C.UTF-8",
                "ERL_EPMD_ADDRESS": HOST,
                "ERL_EPMD_PORT": str(epmd_port),
                # Also for the helper nodes that the server starts.
                "ERL_AFLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
                "RABBITMQ_CONFIG_FILE": "{directory}/rabbitmq.conf",
                "RABBITMQ_CONF_ENV_FILE": "{directory}/none",
                "RABBITMQ_DIST_PORT": str(peer_port),
                "RABBITMQ_ENABLED_PLUGINS_FILE": "{directory}/plugins",
                "RABBITMQ_ERLANG_COOKIE": cookie,
                "RABBITMQ_LOGS": "-",
                "RABBITMQ_LOG_BASE": "{directory}",
                "RABBITMQ_MNESIA_BASE": "{directory}/data",
                "RABBITMQ_NODENAME": name,
                "RUNNING_UNDER_SYSTEMD": "true",  # the script then replaces itself with the server
            },
        )

    async def _read_version(self, port: int) -> None:
        with pika.BlockingConnection(pika.ConnectionParameters(HOST, port)) as connection:
            details: Any = connection._impl  # the blocking adapter does not show the version
            self.version = details.server_properties["version"]

    @contextlib.contextmanager
    def _channel(self) -> Iterator[Any]:
        with pika.BlockingConnection(self._parameters) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=PREFETCH)
            yield channel

    def urls(self) -> list[str]:
        return [f"amqp://{HOST}:{self._parameters.port}/%2F?heartbeat=0"]

    def delete_queue(self, name: str) -> int:
        """It only empties the queue, because a put would not create it again."""
        with self._channel() as channel:
            return int(channel.queue_purge(name).method.message_count)

    def put(self, seconds: float) -> float:
        with self._channel() as channel:
            channel.confirm_delivery()
            publish = partial(channel.basic_publish, "", "unread", w.VALUE, PERSISTENT)
            rate = w.blocking_rate(publish, seconds)
            channel.queue_purge("unread")
            return rate

    def queue(self, seconds: float) -> float:
        def once() -> None:
            channel.basic_publish("", "jobs", w.VALUE, PERSISTENT)
            channel.basic_ack(next(deliveries)[0].delivery_tag)

        with self._channel() as channel:
            channel.confirm_delivery()
            deliveries = channel.consume("jobs")
            return w.blocking_rate(once, seconds)

    def consume(self, seconds: float) -> float:
        def drain(count: int) -> None:
            deliveries = channel.consume("drained")
            for _ in range(count):
                channel.basic_ack(next(deliveries)[0].delivery_tag)
            channel.cancel()

        with self._channel() as channel:
            return w.drain_rate(
                lambda count: _fill(channel, "drained", [w.VALUE] * count), drain, seconds
            )

    @contextlib.contextmanager
    def filled_queue(self, name: str, bodies: list[bytes]) -> Iterator[None]:
        with self._channel() as channel:
            channel.queue_declare(name, durable=True, arguments=QUORUM)
            _fill(channel, name, bodies)
            yield
            channel.queue_delete(name)

    async def queue_latency(self, seconds: float) -> float:
        async def put(body: bytes) -> None:
            producer.basic_publish("", "paced", body, PERSISTENT)

        async def ack(tag: int) -> None:
            consumer.basic_ack(tag)

        def on_message(channel: Any, method: Any, properties: Any, body: bytes) -> None:
            received.put_nowait((body, method.delivery_tag))

        received = asyncio.Queue[tuple[bytes, Any]]()
        async with self._async_channel() as producer, self._async_channel() as consumer:
            await _called_back(lambda done: producer.confirm_delivery(lambda _: None, done))
            await _called_back(lambda done: consumer.basic_qos(0, PREFETCH, callback=done))
            consumer.basic_consume("paced", on_message)
            latency_ms = await w.delivery_ms(put, received.get, ack, seconds)
            # The response follows the last acks.
            await _called_back(lambda done: consumer.basic_qos(0, PREFETCH, callback=done))
            return latency_ms

    @contextlib.asynccontextmanager
    async def _async_channel(self) -> AsyncIterator[Any]:
        loop = asyncio.get_running_loop()
        connection = await _called_back(
            lambda done: AsyncioConnection(self._parameters, done, custom_ioloop=loop)
        )
        try:
            yield await _called_back(lambda done: connection.channel(on_open_callback=done))
        finally:
            connection.close()
            await _called_back(connection.add_on_close_callback)


def _fill(channel: Any, queue: str, bodies: list[bytes]) -> None:
    """Only the last put waits for its confirm."""
    filling = channel.connection.channel()
    for body in bodies[:-1]:
        filling.basic_publish("", queue, body, PERSISTENT)
    filling.confirm_delivery()
    filling.basic_publish("", queue, bodies[-1], PERSISTENT)


async def _called_back(start: Callable[[Callable[..., None]], object]) -> Any:
    """Pass a callback to `start`, and return the first argument that it gets."""
    result = asyncio.get_running_loop().create_future()
    start(lambda first, *_: result.set_result(first))
    return await asyncio.wait_for(result, w.WAIT_S)
