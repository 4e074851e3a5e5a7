"""The jobs that the Dramatiq and taskiq workers of the tests run. They report through files."""

import os
import time
from pathlib import Path

RETRIES = 3


def note(name, value):
    with open(name, "a") as file:
        file.write(f"{value}\n")


def hold():
    note("started", os.getpid())
    while not Path("go").exists():
        time.sleep(0.01)
    note("done", "held")
    return "held"


def count(number):
    """Stops at each number that has a file, so that a fault strikes in the middle of the run."""
    while Path(f"stop-{number // 1_000}").exists():
        time.sleep(0.01)
    note("done", number)
    return number


def fail():
    note("tries", os.getpid())
    raise ValueError("boom")


def large():
    return "x" * 2**20


JOBS = (hold, count, fail, large)
