"""Reads the logs that the releases have recorded, and replays them with today's code."""

import functools
import lzma

import msgspec

from coterie.protocols.records import COMMANDS

from .player import Log, Player
from support.releases import FIXTURES


@functools.cache
def logs_of(release):
    packed = (FIXTURES / release / "scenarios.msgpack.xz").read_bytes()
    return msgspec.msgpack.decode(lzma.decompress(packed), type=dict[str, Log])


def replayed(log):
    """Return a new replica that has applied the log."""
    player = Player(log)
    for step in log.steps:
        player.play(step)
    return player.replica


def difference(log):
    """Describe the first step at which today's code differs from the release, if any."""
    player = Player(log)
    for number, step in enumerate(log.steps):
        codec = player.replica.codec
        commands = codec.decode(step.payload) if step.kind == COMMANDS else None
        if commands and codec.encode(commands) != step.payload:
            return f"the encoding at step {number}: {commands} was {step.payload}"
        seen = player.play(step)
        for what, recorded in step.seen.items():
            if not _extends(seen.get(what), recorded):
                return f"{what} at step {number}: {commands or step} gave {seen}, not {step.seen}"
    return None


def _extends(new, old):
    """Whether `new` is `old`, apart from appended fields or notifications."""
    if isinstance(old, list) and isinstance(new, list):
        return len(new) >= len(old) and all(map(_extends, new, old))
    return new == old
