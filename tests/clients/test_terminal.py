"""No command and no log line passes on a user's control characters."""

import json
import logging
import re
import sys
import traceback
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from rich.text import Text

import coterie
from coterie.__main__ import cli
from coterie.clients.cli.common import echo_bytes, echo_json
from coterie.clients.cli.console import EscapingConsole
from coterie.clients.errors import CLASSES, error_of
from coterie.clients.runtime import host  # noqa: F401  (every client imports it)
from coterie.clients.terminal import CONTROLS, LOGGERS
from coterie.nodes.monitoring.logs import LineFormatter
from coterie.protocols.plugin import Failure

TEXT = "é\x1b]0;title\x07\x9b2J\r\u202e\u200f"
SHOWN = r"é\x1b]0;title\x07\x9b2J\r\u202e\u200f"


@pytest.fixture
def output_of(monkeypatch):
    """Run a function as a command, and return what it wrote to both streams."""

    def run(function, charset="utf-8"):
        command = click.Command("status", callback=function)
        monkeypatch.setattr(type(cli), "get_command", lambda *_: command)
        return CliRunner(charset=charset).invoke(cli, ["status"]).output_bytes.decode()

    return run


def fail():
    raise click.ClickException(TEXT)


@pytest.mark.parametrize("charset", ["utf-8", "ascii"])
@pytest.mark.parametrize(
    "show",
    [
        lambda: click.echo(TEXT),
        lambda: click.echo(TEXT, err=True),
        lambda: print(TEXT, flush=True),
        lambda: print(TEXT, file=sys.stderr, flush=True),
        fail,
    ],
)
def test_a_commands_text_is_escaped(output_of, show, charset):
    assert output_of(show, charset).endswith(f"{SHOWN}\n")


def test_piped_values_and_json_stay_exact(output_of):
    assert output_of(lambda: echo_bytes(TEXT.encode())) == TEXT
    assert json.loads(output_of(lambda: echo_json(TEXT))) == TEXT
    assert json.loads(output_of(lambda: click.echo(json.dumps(TEXT)))) == TEXT


def test_a_console_writes_only_its_own_escape_sequences(output_of, monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    shown = output_of(lambda: EscapingConsole().print(Text("a\x1b[2J\u202e", style="bold")))
    assert shown == "\x1b[1ma\\x1b[2J\\u202e\x1b[0m\n"


@pytest.mark.parametrize("suffix", LOGGERS)
def test_a_log_line_and_its_traceback_are_escaped(suffix, caplog):
    logger = logging.getLogger(f"coterie{suffix}")
    logger.error("queue %s", TEXT, exc_info=ValueError(TEXT))
    assert f"queue {SHOWN}" in caplog.text and f"ValueError: {SHOWN}" in caplog.text
    logger.error("queue %s", "jobs")
    assert caplog.records[-1].msg == "queue %s"


@pytest.mark.parametrize("code", CLASSES)
def test_an_errors_traceback_is_escaped(code):
    error = error_of(Failure(code, TEXT))
    assert "".join(traceback.format_exception(error)).count(SHOWN) == 1


@pytest.mark.parametrize("form", ["logfmt", "json"])
def test_a_nodes_log_line_is_escaped(form):
    fields = {"msg": TEXT, "fields": {"name": TEXT}, "exc_info": (None, ValueError(TEXT), None)}
    record = logging.makeLogRecord({"levelname": "ERROR", **fields})
    assert not CONTROLS.search(LineFormatter("node1", form).format(record))


def test_no_logger_or_console_of_the_package_is_left_out():
    root = Path(coterie.__file__).parent
    files = [file for name in ("bus", "clients", "nodes") for file in (root / name).rglob("*.py")]
    source = "".join(file.read_text() for file in files)
    named = set(re.findall(r'getLogger\("coterie([\w.]*)"\)', source))
    assert named - {".node", ".http"} <= set(LOGGERS)  # A node's formatter escapes those.
    assert not re.findall(r"\bConsole\(", source)
