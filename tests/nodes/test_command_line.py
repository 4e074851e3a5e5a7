"""The command line as a whole: its list, its exit codes, and that nothing is loaded unused."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys

import click
import pytest

from coterie.__main__ import COMMANDS, EX_USAGE, SECTIONS, main


def exit_code(*arguments: str) -> int | str | None:
    with pytest.raises(SystemExit) as caught:
        main(list(arguments))
    return caught.value.code


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_can_be_loaded(name: str) -> None:
    module, attribute, _ = COMMANDS[name]
    command = getattr(importlib.import_module(module, "coterie"), attribute)
    assert isinstance(command, click.Command)
    assert command.name == name
    assert exit_code(name, "--help") == 0


def test_help_names_every_command_and_loads_none() -> None:
    script = (
        "import sys\n"
        "from coterie.__main__ import main\n"
        "try: main(['--help'])\n"
        "except SystemExit as e: assert e.code == 0\n"
        "sys.stderr.write(' '.join(n for n in sys.modules if n.startswith('coterie.')))"
    )
    run = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True
    )
    assert all(f"  {name} " in run.stdout for name in COMMANDS)
    assert run.stderr == "coterie.__main__"


@pytest.mark.parametrize(("arguments", "is_frozen"), [("", True), ("['--help']", False)])
def test_only_a_command_of_its_own_process_skips_the_last_collections(arguments, is_frozen):
    script = (
        "import atexit, gc, sys\n"
        "from coterie.__main__ import main\n"
        "atexit.register(lambda n=gc.get_freeze_count(): print(gc.get_freeze_count() > n))\n"
        f"main({arguments})"
    )
    output = subprocess.check_output([sys.executable, "-c", script, "--help"], text=True)
    assert output.endswith(f"{is_frozen}\n")


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("nonsense",),
        ("--nonsense",),
        ("bench", "nonsense"),
        ("bench", "lock", "--clients", "none"),
        ("bench", "lock", "--seconds", "-1"),
        ("lock",),
        ("locks", "nonsense"),
        ("kill",),
        ("up", "--nodes", "several"),
        ("simulate", "--seeds", "a..b"),
    ],
)
def test_wrong_usage_exits_64(
    arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_code(*arguments) == EX_USAGE
    assert "Traceback" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("stauts", "status"), ("Queues", "queue"), ("stop", "down"), ("help", "--help")],
)
def test_a_typo_gets_a_suggestion(
    typed: str, meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_code(typed) == EX_USAGE
    assert f"No such command {typed!r}. Did you mean {meant!r}" in capsys.readouterr().err


def test_help_lists_each_command_once_under_its_heading(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code("--help") == 0
    text = capsys.readouterr().out
    listed = []
    for title in SECTIONS:
        lines = text.partition(f"{title}:\n")[2].partition("\n\n")[0].splitlines()
        listed += [line.split()[0] for line in lines]
    assert listed == list(COMMANDS)


def test_a_cache_command_loads_neither_the_queues_nor_the_whole_client():
    script = (
        "import sys\n"
        "from coterie.__main__ import main\n"
        "try: main(['cache', 'get', '', 'key'])\n"
        "except SystemExit as e: assert e.code == 64\n"
        "print(*sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60).split()
    assert "coterie.clients.cache.cache" in loaded
    assert not [name for name in loaded if re.match(r"coterie.*\.(queues|sync)\b", name)]
