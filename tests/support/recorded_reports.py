"""Replays what real nodes responded to the operator's commands, and collects their output.

A scene has the endpoints that a command is given, and each node's responses by type of request.
`tests/compat/write_reports.py` records the scenes.
"""

import asyncio
import io
import json
import lzma
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest
from click.testing import CliRunner
from rich.console import Console

from coterie.__main__ import cli
from coterie.nodes.admin import status
from coterie.nodes.admin.probe import NodeProbe
from coterie.nodes.cli import status as status_command
from coterie.nodes.cli import top
from coterie.nodes.gateway.dashboard import overview
from coterie.nodes.gateway.dashboard.topics import TopicListing, TopicViews
from coterie.protocols.placement.messages import DescribeRing, ListMembers, MemberList, Ring
from coterie.protocols.session.messages import (
    Describe,
    Described,
    ListSessions,
    Locate,
    Located,
    SessionList,
)
from coterie.protocols.users.messages import User
from coterie.protocols.users.rules import NODE, Rights

FOLDER = Path(__file__).resolve().parents[1] / "compat" / "reports"
RESPONSES = {
    Locate: Located,
    Describe: Described,
    ListSessions: SessionList,
    ListMembers: MemberList,
    DescribeRing: Ring,
}
UNRELEASED = "unreleased"
"""Stands for the nodes of the next release."""


def load(release: str, kind: str) -> dict:
    return json.loads(lzma.decompress((FOLDER / f"{release}.{kind}.json.xz").read_bytes()))


def save(release: str, kind: str, content: dict) -> None:
    (FOLDER / f"{release}.{kind}.json.xz").write_bytes(lzma.compress(json.dumps(content).encode()))


def replay(scene: dict, patch: pytest.MonkeyPatch) -> None:
    """Make every probe get the scene's responses, with no connection and no wait."""

    def request(probe, endpoints, query, **options):
        recorded = scene[type(query).__name__]
        found = {endpoint: recorded[endpoint] for endpoint in endpoints if endpoint in recorded}
        if isinstance(query, Describe):
            return {
                endpoint: Described(json.dumps(one).encode()) for endpoint, one in found.items()
            }
        return msgspec.convert(found, dict[str, RESPONSES[type(query)]])

    patch.setattr(NodeProbe, "request", request)
    patch.setattr(NodeProbe, "choose_cluster", lambda *arguments: True)
    patch.setattr(status_command, "collect_queues", lambda endpoints: [])
    patch.setattr(status, "READ_WAIT_S", 0.0)
    for module in (status, overview):
        patch.setattr(module, "SETTLE_S", 0.0)
    patch.setattr(overview, "monotonic", lambda: 0.0)


def outputs(scene: dict) -> dict[str, str]:
    """What each command prints, and what each of the dashboard's routes returns."""
    commands = ["status", "status --json"]
    if scene["ListMembers"]:
        commands += ["member ls", "member ls --json"]
    with pytest.MonkeyPatch.context() as patch:
        replay(scene, patch)
        found = {command: _run(command, scene["endpoints"]) for command in commands}
        found |= asyncio.run(_dashboard(scene["endpoints"]))
        found["top"] = _top(scene["endpoints"])
    return found


def _run(command: str, endpoints: list[str]) -> str:
    arguments = [*command.split(), "--endpoints", ",".join(endpoints)]
    done = CliRunner().invoke(cli, arguments, catch_exceptions=False)
    return f"{done.output}exit {done.exit_code}"


async def _dashboard(endpoints: list[str]) -> dict[str, str]:
    view = overview.Overview(AsyncMock(), "node0", endpoints, "")
    try:
        bodies = {
            "/api/cluster": await view.get(None, NODE),
            "/api/cluster for a user": await view.get(None, Rights(User("ann"))),
            "/api/topics": await TopicViews(view.status).page(TopicListing(), NODE),
        }
    finally:
        view.close()
    return {
        route: msgspec.json.format(msgspec.json.encode(bodies[route])).decode() for route in bodies
    }


def _top(endpoints: list[str]) -> str:
    with status.Observer(endpoints) as observer:
        sample = observer.sample()
    console = Console(file=io.StringIO(), width=top.PIPE_WIDTH, color_system=None)
    console.print(top.render(top.Sample(0.0, sample), top.Sample(1.0, sample), console))
    return console.file.getvalue()
