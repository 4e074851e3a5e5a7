"""Today's code computes for each old log what its release did, and every replay rule is needed.

Replicas compare their states, so one differing byte stops a node. A differing result can lose an
acknowledged write. A failure here is never a reason to record the logs again.
"""

import functools
import lzma

import msgspec
import pytest

from coterie.protocols.records import COMMANDS

from support.recorded_logs.player import Log, Player, small_limits
from support.releases import FIXTURES, RELEASES


@functools.cache
def logs_of(release):
    packed = (FIXTURES / release / "scenarios.msgpack.xz").read_bytes()
    return msgspec.msgpack.decode(lzma.decompress(packed), type=dict[str, Log])


def extends(new, old):
    """Whether `new` is `old`, apart from appended fields or notifications."""
    if isinstance(old, list) and isinstance(new, list):
        return len(new) >= len(old) and all(map(extends, new, old))
    return new == old


def difference(log):
    """Describe the first step at which today's code differs from the release, if any."""
    player = Player(log)
    for number, step in enumerate(log.steps):
        seen = player.play(step)
        for what, recorded in step.seen.items():
            if not extends(seen.get(what), recorded):
                is_entry = step.kind == COMMANDS
                commands = player.replica.codec.decode(step.payload) if is_entry else step.kind
                return f"{what} at step {number}: {commands} gave {seen}, and not {step.seen}"
    return None


@pytest.mark.parametrize("release", RELEASES)
def test_old_logs_give_the_same_results_and_state(release):
    with small_limits():
        found = {name: difference(log) for name, log in logs_of(release).items()}
    assert not any(found.values()), "\n".join(f"{n}: {text}" for n, text in found.items() if text)
