"""The generated pages, their state diagrams and the exit codes say what the code does."""

import re
import runpy
from pathlib import Path

import click
import pytest

from coterie.__main__ import EX_USAGE, cli
from coterie.bench.verification.chaos import command as chaos
from coterie.clients.cli import child_process, supervisor
from coterie.nodes.memory import watch
from coterie.nodes.server import exits, main

DOCS = Path(__file__).resolve().parents[2] / "docs"


@pytest.fixture(scope="module")
def generator():
    return runpy.run_path(str(DOCS / "generate.py"))


@pytest.mark.parametrize(
    "page",
    [
        "api.md",
        "errors.md",
        "plugin-api.md",
        "commands.md",
        "configuration.md",
        "limits.md",
        "metrics.md",
        "status-codes.md",
        "design/cache.md",
        "design/locks.md",
    ],
)
def test_a_generated_page_is_current(generator, page):
    text = (DOCS / page).read_text(encoding="utf-8")
    assert text == generator["render"](page), "run 'python docs/generate.py'"


def leaves(command):
    if not isinstance(command, click.Group):
        return [command]
    context = click.Context(command)
    children = (command.get_command(context, name) for name in command.list_commands(context))
    return [leaf for child in children for leaf in leaves(child)]


def test_every_command_that_connects_takes_a_key_file():
    flags = [(leaf.name, {flag for p in leaf.params for flag in p.opts}) for leaf in leaves(cli)]
    connecting = [(name, found) for name, found in flags if "--endpoints" in found]
    assert connecting and [name for name, found in connecting if "--keys" not in found] == []


def documented_codes(command=""):
    section = (DOCS / "commands.md").read_text(encoding="utf-8").split("\n## ")[1]
    rows = re.findall(r"^\| (\d+) \| ([^|]+) \|", section, re.MULTILINE)
    return {int(code) for code, commands in rows if command in commands}


def constants(*modules):
    return {code for m in modules for name, code in vars(m).items() if name.startswith("EXIT_")}


def error_codes(kind=click.ClickException):
    ours = {kind.exit_code} if kind.__module__.startswith("coterie.") else set()
    return ours.union(*map(error_codes, kind.__subclasses__()))


def test_the_table_lists_exactly_the_exit_codes_of_the_code(generator):
    assert list(generator["commands"](cli))  # imports every command, and so its errors
    of_lock = {supervisor.NOT_FOUND, supervisor.NOT_EXECUTABLE, child_process.LOST}
    of_node = constants(main, watch, exits)
    everything = {EX_USAGE} | of_lock | error_codes() | of_node | constants(chaos)
    assert documented_codes() == everything
    assert documented_codes("`lock`") >= of_lock
    assert documented_codes("`chaos`") == constants(chaos)
    assert documented_codes("`node`") == of_node - {0, 1}
