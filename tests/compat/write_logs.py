"""Records the scenarios of `support/recorded_logs` with the code of each release: `write_logs.py`.

Needs git history. It adds only the logs that are missing, because the others stand for users' data.
"""

import lzma
import sys
import tempfile
from pathlib import Path

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.recorded_logs import player
from support.releases import FIXTURES, PREVIOUS, RELEASES, Installation, export_release

LOGS = dict[str, player.Log]


def variants(release, scenario):
    """The first cluster version and the seed of each log. All rise to the release's version."""
    last = RELEASES[release]
    if last < scenario.since:
        return []
    if release != PREVIOUS:
        return [(first, 0) for first in range(max(1, last - 1), last + 1)]
    if scenario.seeds == 1:
        return [(first, 0) for first in range(1, last + 1)]
    return [(1, 0), (last - 1, 0), *((last, seed) for seed in range(scenario.seeds))]


def compose_missing(release, recorded, field_counts):
    from support.recorded_logs.composer import Composer
    from support.recorded_logs.scenarios import SCENARIOS

    last = RELEASES[release]
    for name, scenario in SCENARIOS.items():
        for first, seed in variants(release, scenario):
            label = f"{name} {first}-{last} #{seed}"
            if label not in recorded:
                log = player.Log(scenario.group, **scenario.options)
                scenario.compose(Composer(log, first, last, field_counts, scenario.enabled, label))
                yield label, log


def in_release(installation, command, value=None):
    file = installation.directory / "exchange"
    file.write_bytes(msgspec.msgpack.encode(value))
    installation.run(Path(__file__).resolve(), command, file)
    return file.read_bytes()


def write_missing(work):
    installations, field_counts = {}, {}
    for release, version in RELEASES.items():
        (work / release).mkdir()
        assert export_release(work / release, release), f"{release} is not in the git history"
        installations[release] = Installation(work / f"with {release}", work / release)
        field_counts[version] = msgspec.msgpack.decode(in_release(installations[release], "fields"))
    for release, installation in installations.items():
        path = FIXTURES / release / "scenarios.msgpack.xz"
        logs = msgspec.msgpack.decode(lzma.decompress(path.read_bytes())) if path.exists() else {}
        if new := dict(compose_missing(release, logs, field_counts)):
            logs |= msgspec.msgpack.decode(in_release(installation, "record", new))
            path.write_bytes(lzma.compress(msgspec.msgpack.encode(logs)))


def serve(command, file):
    """The part that runs with a release's code."""
    if command == "fields":
        file.write_bytes(msgspec.msgpack.encode(player.field_counts()))
        return
    logs = msgspec.msgpack.decode(file.read_bytes(), type=LOGS)
    for log in logs.values():
        player.record(log)
    file.write_bytes(msgspec.msgpack.encode(logs))


if __name__ == "__main__":
    with player.small_limits():
        if len(sys.argv) > 1:
            serve(sys.argv[1], Path(sys.argv[2]))
        else:
            with tempfile.TemporaryDirectory() as name:
                write_missing(Path(name))
