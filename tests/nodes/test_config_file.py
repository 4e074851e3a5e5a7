"""The TOML file and `coterie config check`."""

import bz2
import gzip
import io
import lzma
import zipfile

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.nodes.config.configuration import SETTINGS, NodeConfiguration

TEXT = 'name = "a"\npeers = ["a=localhost:9001"]\ndata = "däta"\nheartbeat = "40ms"\n'


def zipped(*contents):
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        for number, content in enumerate(contents):
            archive.writestr(str(number), content)
    return buffer.getvalue()


@pytest.fixture
def check(tmp_path):
    def run(content, *flags, **env):
        (tmp_path / "coterie.toml").write_bytes(content)
        return CliRunner().invoke(cli, ["config", "check", str(tmp_path), *flags], env=env)

    return run


def test_a_file_is_read_in_any_encoding_and_compressed(tmp_path):
    forms = [TEXT.replace("\n", "\r\n").encode(e) for e in ("utf-8-sig", "utf-16", "cp1252")]
    forms += [TEXT.replace("\n", "\r").encode(e) for e in ("utf-16-le", "utf-16-be", "utf-32-le")]
    forms += [pack(forms[1]) for pack in (gzip.compress, bz2.compress, lzma.compress, zipped)]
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
