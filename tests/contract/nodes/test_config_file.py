"""The TOML file and `coterie config check`."""

import gzip
import json

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli

TEXT = 'name = "a"\npeers = ["a=localhost:9001"]\ndata = "däta"\nheartbeat = "40ms"\n'


@pytest.fixture
def check(tmp_path):
    def run(content, *flags, **env):
        (tmp_path / "coterie.toml").write_bytes(content)
        return CliRunner().invoke(cli, ["config", "check", str(tmp_path), *flags], env=env)

    return run


def test_a_value_may_begin_with_a_dash():
    result = CliRunner().invoke(cli, ["config", "check", "--http-token", "-" + "a" * 30])
    assert result.exit_code == 0, result.output


def test_flag_over_environment_over_file(check):
    def heartbeat(*flags, **env):
        return json.loads(check(TEXT.encode(), "--json", *flags, **env).stdout)["heartbeat"]

    assert heartbeat()["value"] == "40ms"
    assert heartbeat(COTERIE_HEARTBEAT="30") == {"value": "30", "source": "COTERIE_HEARTBEAT"}
    assert heartbeat("--heartbeat", "20", COTERIE_HEARTBEAT="30")["value"] == "20"


def test_check_hides_secrets_and_does_not_join(check, tmp_path):
    done = check(
        b'name="b"\njoin="localhost:1"\nhttp_token="hunter2hunter2hunter2"\n'
        b'store="redis://u:hunter2@h/0?password=hunter2"'
    )
    assert done.exit_code == 0 and "hunter2" not in done.output
    assert [path.name for path in tmp_path.iterdir()] == ["coterie.toml"]


WRONG = {
    "did you mean 'heartbeat'": b"hartbeat = 5",
    "top level": b"[node]\nname = 'a'",
    "with the quotes": b"heartbeat = 50ms",
    "coterie.toml: durability: 'lazy'": b"durability = 'lazy'",
    "set twice": b"log-level = 'info'\nLOG_LEVEL = 'info'",
    "forward slashes": b'data = "a\\temp"',
    "not a directory": b'data = "coterie.toml/x"',
    "string or a number": b"name = ['a']",
    "coterie.toml: name: '': a name is": b'name = ""',
    "combined": b"join = 'localhost:1'\npeers = 'a=localhost:2'",
    "no settings": b"",
    "if it is compressed": gzip.compress(TEXT.encode()),
    "is not UTF-8": TEXT.encode("cp1252"),
    "save it as UTF-8": "name = 'a'".encode("utf-16-le"),
    "1 MiB": b"#" * (2 << 20),
    "Markdown": b"```toml\nname = 'a'\n```",
    "more than 100 URLs": b'store = "redis' + b"://" * 10_000 + b'"',
    "line 3 (peers): write a list": b"peers = [\n'a=localhost:1'\n'b=localhost:2']",
    "dotted key of more than 16 parts at line 2": b"# a.b\n" + b"a." * 100_000 + b"a = 1",
    "dotted key of more than 16 parts at line 1": b"[" + b'"a" . ' * 50_000 + b"a]",
    "dotted key of more than 16 parts at line 3": b'a = """\n\\""""\nb={' + b"'#'." * 50_000,
    "nested more than 16 deep": b"peers = " + b"[{a=" * 50_000,
    "too many entries": b"".join(b"a%d.b = 1\n" % number for number in range(50_000)),
    "key or number of more than 1000": b"http_port = 0x" + b"f" * 200_000,
    "unknown key 'aaa": b'"' + b"a" * 200_000 + b'" = 1',
    "line 1 (name)": b'name = "' + b'\\"' * 100_000,
    "heartbeat: is longer than 4096": b'heartbeat = "' + b"1s" * 100_000 + b'"',
    "data: is longer than 4096": b'data = "' + b"${" * 100_000 + b'"',
    "is not NAME=HOST:PORT": b'peers = "a' + b" " * 32_000 + b'b"',
    "http_tls_cert: '/dev/zero': is not a regular file": b'http_tls_cert = "/dev/zero"',
}


@pytest.mark.parametrize("cause", WRONG)
def test_errors_name_the_cause(check, cause):
    done = check(WRONG[cause])
    assert done.exit_code == 64 and cause in done.stderr and len(done.stderr) < 1000


def test_the_limits_admit_the_largest_cluster_and_ignore_strings_and_comments(check):
    peers = ",\n".join(f"'node{n}={'a.' * 120}h{n}:7001'" for n in range(64))
    content = f"# {'.[' * 2000}\nhttp_token = '{'[.' * 100}'\ninsecure = true\npeers = [{peers}]"
    assert check(content.encode()).exit_code == 0


def test_the_length_limit_also_holds_for_variables(check):
    done = check(TEXT.encode(), COTERIE_BIND="1" * 5000)
    assert done.exit_code == 64 and "COTERIE_BIND: is longer than" in done.stderr


def test_a_flag_fills_in_an_empty_name(check):
    assert check(b'name = ""', "--name", "a").exit_code == 0
