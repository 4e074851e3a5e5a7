"""Progress bars on standard error. Only a terminal gets a bar."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator

import click

from ..storage.progress import Advance, Progress, silent


@contextlib.contextmanager
def byte_bar() -> Iterator[Progress]:
    """Show the current step, and erase it at the end."""
    if sys.stderr is None or not sys.stderr.isatty():
        yield silent
        return
    from rich import progress

    from ...clients.cli.console import EscapingConsole

    columns = (
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(20),
        progress.DownloadColumn(binary_units=True),
        progress.TimeRemainingColumn(),
    )
    # Standard output may carry a backup, so rich must leave it alone.
    bar = progress.Progress(
        *columns, console=EscapingConsole(stderr=True), transient=True, redirect_stdout=False
    )

    def start(label: str, total: int) -> Advance:
        for finished in bar.task_ids:
            bar.remove_task(finished)
        task, done = bar.add_task(label, total=total or None), 0

        def advance(size: int) -> None:
            nonlocal done
            done += size
            bar.update(task, completed=done, total=max(total, done) if total else None)

        return advance

    with bar:
        yield start


@contextlib.contextmanager
def count_bar(label: str) -> Iterator[Callable[[int, int, str], None]]:
    """Yield `show(done, total, note)`. Without a terminal it prints each new note as a line."""
    from rich import progress
    from rich.table import Column

    from ...clients.cli.console import EscapingConsole

    console, last = EscapingConsole(stderr=True), ""
    columns = (
        label,
        progress.BarColumn(20),
        progress.MofNCompleteColumn(),
        progress.TextColumn("{task.description}", markup=False, table_column=Column()),
    )
    bar = progress.Progress(*columns, console=console)
    task = bar.add_task("", total=None)

    def show(done: int, total: int, note: str) -> None:
        nonlocal last
        bar.update(task, completed=done, total=total, description=note)
        if not console.is_terminal and note not in ("", last):
            click.echo(f"{label} {done}/{total}: {note}", err=True)
        last = note

    with bar if console.is_terminal else contextlib.nullcontext():
        yield show
