"""What the commands and the dashboard show for recorded reports."""

import copy
import json
import typing

import msgspec
import pytest

from coterie.nodes.admin.report import Report, Section, decode

from support.recorded_reports import UNRELEASED, load, outputs
from support.releases import PREVIOUS


@pytest.mark.slow
@pytest.mark.parametrize("release", [PREVIOUS, UNRELEASED])
def test_the_output_for_a_release_is_as_recorded(release):
    scenes = load(release, "scenes")
    expected = load(release, "outputs")
    assert {"healthy", "a node is down", "no quorum"} <= scenes.keys() == expected.keys()
    for name, scene in scenes.items():
        found = outputs(scene)
        assert found.keys() == expected[name].keys()
        for command, text in found.items():
            assert text == expected[name][command], f"{command}, in the scene {name!r}"


def test_the_fields_of_a_later_release_pass_through():
    healthy = load(PREVIOUS, "scenes")["healthy"]
    later = copy.deepcopy(healthy)
    for report in later["Describe"].values():
        for section in (report, report["process"], report["raft"]["groups"]["0"]):
            section["json"] = section["later"] = {"whole": 1, "fraction": 1.0, "list": [None]}
    before = outputs(healthy)
    after = outputs(later)
    assert [command for command in after if after[command] != before[command]] == ["status --json"]
    shown, _ = json.JSONDecoder().raw_decode(after["status --json"])
    for node in shown["nodes"]:
        sent = later["Describe"][node["endpoint"]]
        exact = sent | {"cluster": f"{sent['cluster']:016x}"}
        assert json.dumps(node["status"]) == json.dumps(exact)


def sections_in(kind):
    if isinstance(kind, type) and issubclass(kind, Section):
        return [kind]
    return [section for argument in typing.get_args(kind) for section in sections_in(argument)]


def declared_fields(section):
    for field in msgspec.structs.fields(section):
        yield f"{section.__name__}.{field.name}"
        for inner in sections_in(field.type):
            yield from declared_fields(inner)


def reported_fields(decoded, sent):
    if isinstance(decoded, Section):
        for field in msgspec.structs.fields(decoded):
            if field.encode_name in sent:
                yield f"{type(decoded).__name__}.{field.name}"
                yield from reported_fields(getattr(decoded, field.name), sent[field.encode_name])
    elif isinstance(decoded, dict):
        yield from reported_fields(list(decoded.values()), list(sent.values()))
    elif isinstance(decoded, list):
        for pair in zip(decoded, sent, strict=True):
            yield from reported_fields(*pair)


def test_nodes_report_every_declared_field():
    """A field with a wrong name would always have its default, and raise no error."""
    reported = set()
    for scene in load(UNRELEASED, "scenes").values():
        for sent in scene["Describe"].values():
            reported.update(reported_fields(decode(sent), sent))
    in_no_scene = {"Queues.outdated", "Replica.key_window_s", "Snapshot.bytes"}
    in_no_scene |= {"Store.server", "Store.url"}  # See test_cache_redis.py.
    in_no_scene |= {"Queues.withheld", "QueueSize.withheld"}  # See test_memory_shortage.py.
    in_no_scene |= {"EvictedResults.lifetime_s", "EvictedResults.is_exact"}
    in_no_scene |= {"Caches.evicted_results"}  # See test_lifetimes.py.
    in_no_scene |= {"Queues.time_zone_data"}  # See test_store_differences.py.
    in_no_scene |= {"Process.buffers"}  # See test_memory_report.py.
    in_no_scene |= {"Process.http_url"}  # See test_dashboard_jobs.py.
    assert set(declared_fields(Report)) - reported == {"Report.json", *in_no_scene}
