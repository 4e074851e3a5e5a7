"""Writes `reports/`, for `test_reports.py`. Run it with `tests` on PYTHONPATH.

    write_reports.py record RELEASE...    records a release's nodes, healthy and under faults
    write_reports.py render RELEASE...    stores what this checkout shows for those scenes

Render again only after a change of the output that you intend, and read the test's diff first.
"""

import contextlib
import copy
import json
import sys
import tempfile
import time
from pathlib import Path

import msgspec

import coterie
from coterie.nodes.admin.probe import NodeProbe
from coterie.nodes.admin.status import collect
from coterie.protocols.session.messages import Describe, Locate

from support.mixed_nodes import Nodes
from support.processes import until
from support.recorded_reports import RESPONSES, UNRELEASED, load, outputs, save
from support.releases import Installation, export_release

ZONES = "abca"
FAULTS = {
    "process": {
        "disk_full": True,
        "log_write_ms_recent": 900.0,
        "store": {"up": False, "full": False, "failure": "Redis is down", "warning": ""},
    },
    "raft": {
        "stopped_plugins": [["sales", "KeyError in apply", "fix it"]],
        "unsaved_plugins": [["stock", "TypeError in snapshot"]],
        "plugin_errors": {"sales": "'secret'"},
        "edited_plugins": ["rooms"],
        "resyncing_plugins": ["rooms"],
    },
    "group": {"missing_bodies": 3 << 20, "lacking_room": 1 << 20, "key_window_s": 20.0},
}
"""The faults that are written into a healthy report, where the release has these fields."""


def take_scene(endpoints: list[str], keys: Path | str) -> dict:
    scene = {"endpoints": endpoints}
    with NodeProbe(keys) as probe:
        located = probe.request(endpoints, Locate(), timeout_s=1.0)
        cluster = next((response.cluster for response in located.values()), 0)
        for query, kind in RESPONSES.items():
            responses = probe.request(located, query(), cluster=cluster, timeout_s=1.0)
            found = {e: response for e, response in responses.items() if type(response) is kind}
            if query is Describe:
                scene["Describe"] = {e: json.loads(one.status) for e, one in found.items()}
            else:
                scene[query.__name__] = msgspec.to_builtins(found)
    return scene


def with_faults(healthy: dict) -> dict:
    scene = copy.deepcopy(healthy)
    report = scene["Describe"][scene["endpoints"][0]]
    parts = {**report, "group": list(report["raft"]["groups"].values())[-1]}
    for name, faults in FAULTS.items():
        parts[name] |= {key: value for key, value in faults.items() if key in parts[name]}
    return scene


def record(release: str, directory: Path, stack: contextlib.ExitStack) -> dict:
    installation = today = Installation(directory / "today")
    if release != UNRELEASED:
        (directory / "source").mkdir()
        assert export_release(directory / "source", release)
        installation = Installation(directory / "released", directory / "source")
    nodes = stack.enter_context(contextlib.closing(Nodes(directory, len(ZONES))))
    nodes.create_keys(installation)
    installation.env["COTERIE_REPAIR_AFTER"] = "8"
    scenes = {}

    def start(n, installation):
        installation.env["COTERIE_ZONE"] = ZONES[n]
        nodes.start(n, installation)

    def take(name, condition):
        until(lambda: condition(collect(nodes.endpoints, nodes.keys)), name, 120)
        scenes[name] = take_scene(nodes.endpoints, nodes.keys)

    def is_whole(status):
        return status.ok and not status.diagnosis.pending

    for n in range(len(ZONES)):
        start(n, installation)
    take("empty", is_whole)
    with coterie.Client(nodes.endpoints, keys=nodes.keys) as client, client.lock("held"):
        client.queue("jobs").put(bytes(200_000))
        client.queue("mail").put(b"hello")
        client.cache("prices").set("tea", b"1")
        with client.topic("news").subscribe():
            history_at = time.monotonic() + 6
            take("healthy", lambda status: is_whole(status) and time.monotonic() > history_at)
    scenes["edited faults"] = with_faults(scenes["healthy"])
    key = directory / "ann.key"
    installation.run(
        "-m", "coterie", "user", "add", "ann", "--allow", "queue:mail:read",
        "--keys", nodes.keys, "--out", key,
    )  # fmt: skip
    scenes["read by a user"] = take_scene(nodes.endpoints, key)
    nodes.kill(3)
    take("a node is down", lambda status: status.ok)
    take("a member is dead", lambda status: status.dead and is_whole(status))
    start(3, today)
    take("mixed releases", lambda status: status.responding == 4 and is_whole(status))
    nodes.kill(3)
    nodes.kill(2)
    nodes.wipe(1)
    take("no quorum", lambda status: not status.quorum)
    start(1, installation)
    take("an empty disk", lambda status: status.responding == 2)
    return scenes


if __name__ == "__main__":
    step, *releases = sys.argv[1:]
    for release in releases:
        if step == "record":
            with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
                save(release, "scenes", record(release, Path(directory), stack))
        else:
            scenes = load(release, "scenes")
            save(release, "outputs", {name: outputs(scene) for name, scene in scenes.items()})
