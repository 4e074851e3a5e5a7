"""Runs real processes in tests, waits for conditions and detects leftovers."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from inspect import isawaitable
from pathlib import Path
from typing import Any

from coterie.nodes.local.launcher import environment

DEADLINE_S = 30.0


def until(condition: Callable[[], Any], what: str, deadline_s: float = DEADLINE_S) -> Any:
    """Wait for a condition and return its value; fails after a deadline, naming what did not
    happen."""
    deadline = time.monotonic() + deadline_s
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {deadline_s:g} s: {what}"
        time.sleep(0.01)
    return value


async def eventually(condition: Callable[[], Any], what: str) -> None:
    """The same on a loop; the condition may have to be awaited."""
    deadline = time.monotonic() + DEADLINE_S
    while not (await found if isawaitable(found := condition()) else found):
        assert time.monotonic() < deadline, f"not within {DEADLINE_S:g} s: {what}"
        await asyncio.sleep(0.005)


def processes_of(directory: Path | str) -> list[str]:
    """The command lines of all living processes that name this directory."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        if int(path.parent.name) == os.getpid():
            continue
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if f"{directory}" in command:
            found.append(f"{path.parent.name} {command}")
    return found


def clean_environment(**more: str) -> dict[str, str]:
    """The environment of a command under test: none of our variables but those given."""
    kept = environment(None)
    for name in list(kept):
        if name.startswith("COTERIE_"):
            del kept[name]
    return {**kept, **more}


def command_line(*arguments: object, changes: str = "") -> list[str]:
    """A coterie command line. `changes` is Python code to run first, such as a timeout override."""
    program = ["-m", "coterie"]
    if changes:
        program = ["-c", f"{changes}\nfrom coterie.__main__ import main\nmain()"]
    return [sys.executable, "-P", *program, *map(str, arguments)]


def coterie(
    *arguments: object,
    cwd: Path,
    deadline_s: float = DEADLINE_S,
    changes: str = "",
    **more: str,
) -> subprocess.CompletedProcess[str]:
    """Run a coterie command to completion."""
    return subprocess.run(
        command_line(*arguments, changes=changes),
        cwd=cwd,
        env=clean_environment(**more),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=deadline_s,
    )


@contextmanager
def running(*arguments: object, cwd: Path, **more: str) -> Iterator[subprocess.Popen[str]]:
    """Run a coterie command in the background, with output in `cwd`/output. Killed on exit."""
    with open(cwd / "output", "a", encoding="utf-8") as output:
        process = subprocess.Popen(
            [sys.executable, "-P", "-u", "-m", "coterie", *map(str, arguments)],
            cwd=cwd,
            env=clean_environment(**more),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            text=True,
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@contextmanager
def script(source: str, cwd: Path) -> Iterator[subprocess.Popen[str]]:
    """A Python program of a user, with pipes. Killed at the end."""
    process = subprocess.Popen(
        [sys.executable, "-c", source],
        cwd=cwd,
        env=clean_environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def user_program(endpoints: Iterable[str], source: str) -> subprocess.Popen[str]:
    """Start a program with a client `c` whose session outlasts the test. The caller must stop
    it."""
    begin = "import asyncio, os, signal, sys, threading, time, coterie\n"
    begin += "c = coterie.Client(session_ttl=600)\n"
    return subprocess.Popen(
        [sys.executable, "-P", "-c", begin + source],
        env=clean_environment(COTERIE_ENDPOINTS=",".join(endpoints)),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def line(process: subprocess.Popen[str]) -> str:
    """The program's next line of output."""
    assert process.stdout is not None
    return process.stdout.readline().strip()


def ended(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    """Wait for a program and return its exit code, stdout and stderr."""
    try:
        output, complaints = process.communicate(timeout=DEADLINE_S)
    finally:
        process.kill()
    return process.returncode, output, complaints


def ended_after(process: subprocess.Popen[str], line: str) -> tuple[int, str, str]:
    """Like `ended`, after writing `line` to its standard input."""
    output, complaints = process.communicate(line, timeout=DEADLINE_S)
    return process.returncode, output, complaints


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def side_by_side(*functions: Callable[[], object]) -> None:
    """Run functions on threads of their own, to their end."""
    threads = [threading.Thread(target=function, daemon=True) for function in functions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
        assert not thread.is_alive()


def holds_for(seconds, condition):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        assert condition()
        time.sleep(0.01)
