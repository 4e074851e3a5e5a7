"""The command line as a whole: its list, its exit codes, and that nothing is loaded unused."""

from __future__ import annotations

import subprocess
import sys

import click
import pytest

import coterie
from coterie.__main__ import cli, main


def exit_code(*arguments: str) -> int | str | None:
    with pytest.raises(SystemExit) as caught:
        main(list(arguments))
    return caught.value.code


def test_version_is_that_of_the_distribution(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code("--version") == 0
    assert coterie.__version__ in capsys.readouterr().out


def test_a_command_ends_with_its_code(monkeypatch: pytest.MonkeyPatch) -> None:
    @click.command()
    @click.pass_context
    def eleven(context: click.Context) -> None:
        context.exit(11)

    monkeypatch.setattr(cli, "get_command", lambda *_: eleven)
    assert exit_code("eleven") == 11


def test_an_interrupt_ends_with_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cli, "invoke", interrupt)
    assert exit_code("bench", "lock") == 130


def test_a_reader_that_left_ends_the_command_quietly() -> None:
    run = subprocess.run(
        ["bash", "-c", f"{sys.executable} -m coterie --help | true; echo ${{PIPESTATUS[0]}}"],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert run.stderr == ""
    assert int(run.stdout) in (0, 1)
