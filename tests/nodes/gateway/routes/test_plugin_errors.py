"""Over HTTP, only an admin gets the text of a plugin's exception."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from coterie.nodes.engine.assembly import assemble
from coterie.nodes.gateway.dashboard.overview import ClusterOverview, Overview
from coterie.nodes.gateway.http.errors import HttpError
from coterie.nodes.gateway.http.routing import Request
from coterie.nodes.gateway.routes.plugins import PluginRoutes
from coterie.protocols.plugin import Query
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Identity, Member
from coterie.protocols.registry import builtin
from coterie.protocols.traits import declare
from coterie.protocols.users.messages import User
from coterie.protocols.users.rules import NODE, Rights

from support.reports import diagnosis_of, status_of

USER = Rights(User("ann"))


def status_with(**raft):
    members = [Member("n", 0, True)]
    engine = assemble(Identity(0, "n", 1), builtin(), Settings(partitions=1), members, {}, 1)
    engine.start(0.0)
    report = msgspec.json.decode(msgspec.json.encode(engine.status()))
    report["raft"] |= raft
    report["process"] = {"health": [], "disk_full": False}
    nodes = [("n", "", report), ("silent", "", None)]
    return status_of(nodes, "n", True, diagnosis_of(nodes, True))


@pytest.mark.parametrize(
    "faults",
    [
        {"stopped_plugins": [["sales", "KeyError in restore", "fix it"]]},
        {"unsaved_plugins": [["sales", "KeyError in snapshot"]]},
    ],
)
def test_the_overview_shows_a_user_only_the_type_of_an_exception(faults):
    status = status_with(**faults, plugin_errors={"sales": "'secret'"})
    found = ClusterOverview("n", "degraded", 0, status.diagnosis.problems, [], [], {}, [], [])
    overview = Overview(AsyncMock(), "n", (), "")
    overview._shared = SimpleNamespace(get=AsyncMock(return_value=(found, status)), expire=tuple)

    def reasons(rights):
        return asyncio.run(overview.get(None, rights)).reasons

    shown = reasons(USER)
    assert "KeyError" in str(shown) and "secret" not in str(shown)
    assert len(shown) == len(found.reasons)
    assert "secret" in str(reasons(NODE))


def faulty_key(query):
    raise LookupError("the only tenant is 'secret'")


@declare(key=faulty_key)
class Find(Query, frozen=True, tag=0):
    pass


def test_the_text_of_an_exception_in_a_key_goes_to_admins_and_the_log(caplog):
    plugin = SimpleNamespace(name="sales", placement="partitioned", messages=(Find,))
    routes = PluginRoutes(None, None, [plugin])

    def error_for(rights):
        request = Request("POST", SimpleNamespace(rest="sales"), {}, b"", "Find", rights)
        with pytest.raises(HttpError) as raised:
            asyncio.run(routes.call(request))
        return raised.value.body["message"]

    shown = error_for(USER)
    assert "LookupError" in shown and "secret" not in shown
    assert "secret" in caplog.records[-1].fields["reason"]
    assert "secret" in error_for(NODE)
