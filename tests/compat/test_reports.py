"""What the commands and the dashboard show for the recorded reports of every release."""

import copy
import json

import pytest

from support.recorded_reports import UNRELEASED, load, outputs
from support.releases import PREVIOUS, RELEASES


@pytest.mark.parametrize("release", [*RELEASES, UNRELEASED])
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
