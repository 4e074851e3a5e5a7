"""The requests of `coterie queue lost`."""

from __future__ import annotations

from typing import NamedTuple

from ..protocols.queue.messages import Counted, GiveUpBodies, ListLostBodies, LostBodies, LostFile
from .cache.requests import partitions, request_all
from .core.core import Call
from .core.queues.records import PLUGIN
from .errors import Unavailable, expect
from .runtime.channel import Channel
from .runtime.sync_api import blocking


class Loss(NamedTuple):
    group: int
    file: LostFile

    @property
    def name(self) -> str:
        """The file's name in a node's `bodies` directory."""
        return f"{self.group}-{self.file.number}-{self.file.size}.bodies"


async def _find(channel: Channel) -> list[Loss]:
    losses: list[Loss] = []
    calls = [Call(PLUGIN, ListLostBodies(), group=group) for group in await partitions(channel)]
    while calls:
        asked, calls = calls, []
        for call, result in zip(asked, await request_all(channel, asked), strict=True):
            group, page = call.group, expect(result, LostBodies)
            if page.unheard:
                raise Unavailable(
                    f"partition {group} lacks message bodies that may be on"
                    f" {', '.join(page.unheard)}. Start the members that are down and let them"
                    " catch up, or replace their data directories"
                )
            losses += [Loss(group, file) for file in page.files]
            if page.last:
                calls.append(Call(PLUGIN, ListLostBodies(page.last), group=group))
    return sorted(losses, key=lambda loss: loss.group)


async def _give_up(channel: Channel, loss: Loss) -> Counted:
    call = Call(PLUGIN, GiveUpBodies(loss.file.number, loss.file.blocks), group=loss.group)
    return expect(await channel.request(call), Counted)


class LostBodyClient:
    """Uses the channel of a sync client."""

    def __init__(self, channel: Channel) -> None:
        self._impl = channel

    find = blocking(_find)
    give_up = blocking(_give_up)
