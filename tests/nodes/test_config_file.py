"""The TOML file and `coterie config check`."""

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.nodes.config.configuration import SETTINGS, NodeConfiguration

TEXT = 'name = "a"\npeers = ["a=localhost:9001"]\ndata = "däta"\nheartbeat = "40ms"\n'


@pytest.fixture
def check(tmp_path):
    def run(content, *flags, **env):
        (tmp_path / "coterie.toml").write_bytes(content)
        return CliRunner().invoke(cli, ["config", "check", str(tmp_path), *flags], env=env)

    return run


def test_a_file_is_read_as_editors_and_powershell_save_it(tmp_path):
    forms = [TEXT.replace("\n", "\r\n").encode(e) for e in ("utf-8", "utf-8-sig", "utf-16")]
    forms.append(f"\ufeff{TEXT}".encode("utf-16-be"))
    for content in forms:
        (tmp_path / "c").write_bytes(content)
        node = NodeConfiguration.from_options({}, config=str(tmp_path / "c"))
        assert (node.name, node.data_dir, node.heartbeat_s) == ("a", tmp_path / "däta", 0.04)


def test_a_flag_without_its_value_is_refused():
    flags = [setting.flag for setting in SETTINGS.values() if setting.form != "switch"]
    assert "--keys" in flags
    for flag in flags:
        result = CliRunner().invoke(cli, ["config", "check", flag])
        assert result.exit_code and "requires an argument" in result.output, flag
