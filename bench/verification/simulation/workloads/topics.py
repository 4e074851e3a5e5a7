"""Publishes bursts, and reads a subscription that it replaces now and then."""

from __future__ import annotations

import contextlib

from .....clients.core.topics.plugin import TopicClientPlugin
from .....clients.errors import Empty, Unavailable
from ..checkers.topics import Publication
from .process import Process


def start(process: Process) -> None:
    setup = process.scenario.topics
    if setup.names:
        process.host.driver.plugin(TopicClientPlugin)._acknowledge_bytes = setup.window_bytes // 4
        for _ in range(process.random.choice((1, 1, 2))):
            process.spawn(_run(process, process.random.choice((0.0, 0.02, 0.3))))


async def _run(process: Process, replaces: float) -> None:
    while not await process.attempt(_listen(process, replaces), cancels=0.2):
        if process.chance(0.5):
            await process.rest()


async def _listen(process: Process, replaces: float) -> bool:
    """Return True once the subscription has brought a message that this task published after the
    faults, which shows that the subscription has returned."""
    checker, choice = process.checkers.topics, process.random.choice
    names = process.scenario.topics.names
    topic = process.client.topic(choice(names))
    length, size = choice((3, 10_000, 10_000)), choice((12, 10_000, 10_000))
    final: list[Publication | None] = []
    async with topic.subscribe(max_length=length, max_bytes=size) as messages:
        listener = checker.subscribed(process.name, topic.name)
        while process.finishing or not process.chance(replaces):
            if process.finishing:
                final.append(await process.attempt(_publish(process, topic.name)))
            else:
                burst = range(choice((1, 1, 3, 8)))
                await process.attempt_all(lambda _: _publish(process, choice(names)), burst, 0.05)
            await process.rest()
            with contextlib.suppress(Empty):
                while True:
                    message = await messages.get(timeout=choice((0, 0, 0.02)))
                    process.reach("topic_gap" if message.missed else "topic_message")
                    if checker.received(listener, message.body, message.missed) in final:
                        return True
    return False


async def _publish(process: Process, topic: str) -> Publication:
    publication = process.checkers.topics.publishing(process.name, topic)
    try:
        await process.client.topic(topic).publish(publication.body)
    except Unavailable:
        publication.refused = True
        raise
    process.checkers.topics.published(publication)
    return publication
