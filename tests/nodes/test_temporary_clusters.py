"""A benchmark or a local cluster takes no other cluster from the shell's variables."""

import click
import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.nodes.cli import commands
from coterie.nodes.local.launcher import environment

REDIS = "redis://127.0.0.1:1/0"


def options_of(command):
    yield from command.params
    for below in getattr(command, "commands", {}).values():
        yield from options_of(below)


@pytest.mark.parametrize("name", ["bench", "chaos", "demo", "simulate"])
def test_a_tool_takes_no_endpoints_from_a_variable(name):
    variables = {option.envvar for option in options_of(cli.get_command(click.Context(cli), name))}
    assert variables <= {None, "COTERIE_KEYS"}


@pytest.mark.parametrize("key", ["CONFIG", "JOIN", "STORE", "INITIAL_STORE", "BOOTSTRAP_FILE"])
def test_a_local_node_inherits_no_way_to_another_cluster(key, monkeypatch):
    monkeypatch.setenv(variable := f"COTERIE_{key}", "real")
    assert variable not in environment(None)
    assert environment({variable: "asked"})[variable] == "asked"


@pytest.mark.parametrize(
    ("variables", "flags", "store"),
    [
        ({}, [], "embedded"),
        ({"COTERIE_INITIAL_STORE": REDIS}, [], "embedded"),
        ({"COTERIE_STORE": REDIS}, ["--store", "env"], REDIS),
        ({"COTERIE_STORE": REDIS}, ["--store", "embedded"], "embedded"),
        ({"COTERIE_STORE": REDIS}, [], None),
        ({"COTERIE_CONFIG": "coterie.toml"}, [], None),
        ({}, ["--store", "env"], None),
    ],
)
def test_up_uses_a_redis_only_if_asked(variables, flags, store, tmp_path, monkeypatch):
    served = []
    monkeypatch.setattr(commands.layout, "check_ports", lambda plans: None)
    monkeypatch.setattr(commands, "_serve", lambda data, plans, options, env, _: served.append(env))
    arguments = ["up", "--data", str(tmp_path), "--port", "7401", *flags]
    done = CliRunner().invoke(cli, arguments, env=variables)
    assert done.exit_code == (0 if store else 64), done.output
    assert served == ([{"COTERIE_STORE": store}] if store else [])
