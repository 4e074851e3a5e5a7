"""What a protocol's own classes need for a sync and an async API. `topics.py` is an example."""

from __future__ import annotations

from .arguments import Duration, check_name, wait_of
from .callbacks import keywords_only
from .codecs import Codec, Loads, encoder_of
from .runtime import forks
from .runtime.channel import Channel
from .runtime.clock import now
from .runtime.interrupts import guarded
from .runtime.pickling import Named, refuse_pickling
from .runtime.sync_api import BlockingIterator, blocking

__all__ = [
    "BlockingIterator", "Channel", "Codec", "Duration", "Loads", "Named", "blocking", "check_name",
    "client_id", "encoder_of", "guarded", "keywords_only", "now", "refuse_pickling", "wait_of",
]  # fmt: skip


def client_id(channel: Channel) -> int:
    """The present `ClientPort.client`, or 0. It changes when a client starts over, as in a fork."""
    forks.check()
    core = channel.driver.core
    return 0 if core is None else core.client
