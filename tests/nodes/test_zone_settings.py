"""The zones that `coterie init` and a node's settings accept."""

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.nodes.config.configuration import ConfigurationError, NodeConfiguration

PEERS = "x=127.0.0.1:7001,y=127.0.0.1:7002,z=127.0.0.1:7003"


def init(out, zones):
    return CliRunner().invoke(cli, ["init", "--peers", PEERS, "--zones", zones, "--out", str(out)])


def test_init_gives_each_node_its_zone(tmp_path):
    assert "warning" not in init(tmp_path, "z=3, x = eu-west-1a,y=b").output
    nodes = [NodeConfiguration.from_options({}, config=str(tmp_path / name)) for name in "xyz"]
    assert [node.raft_settings.zone for node in nodes] == ["eu-west-1a", "b", "3"]


def test_init_warns_of_two_zones(tmp_path):
    result = init(tmp_path, "x=a,y=a,z=b")
    assert result.exit_code == 0 and "until there are three zones" in result.output


def test_init_warns_of_zones_that_differ_only_in_case(tmp_path):
    result = init(tmp_path, "x=eu-a,y=EU-a,z=eu-b")
    assert result.exit_code == 0 and "EU-a and eu-a differ only in case" in result.output


@pytest.mark.parametrize("zones", ["a,b,c", "x=a,y=b", "x=a,y=b,z=", "x=a,x=b,y=b,z=c", "w=a"])
def test_init_writes_nothing_for_wrong_zones(tmp_path, zones):
    result = init(tmp_path, zones)
    assert result.exit_code == 64 and "--zones" in result.output
    assert not list(tmp_path.iterdir())


def test_the_labels_come_from_the_environment():
    environ = {"COTERIE_ZONE": " a\n", "COTERIE_AVOID_LEADING": "yes"}
    settings = NodeConfiguration.from_options(environ).raft_settings
    assert (settings.zone, settings.avoids_leading) == ("a", True)
    with pytest.raises(ConfigurationError, match="COTERIE_ZONE"):
        NodeConfiguration.from_options({"COTERIE_ZONE": "a,b"})
