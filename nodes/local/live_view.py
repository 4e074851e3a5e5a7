"""The live status table that `coterie up` shows below its output on a terminal."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence

RESPONSE_WAIT_S = 0.25
"""Short, because control commands wait while the view polls."""


@contextlib.contextmanager
def live_view(endpoints: Sequence[str]) -> Iterator[Callable[[], None] | None]:
    """Yield a refresh function to call about once a second; None without a terminal."""
    if not sys.stdout.isatty():
        yield None
        return
    from rich.console import Group
    from rich.live import Live

    from ...clients.cli.console import EscapingConsole
    from ..admin.status import Observer, summary, to_table

    console = EscapingConsole()
    with (
        Observer(endpoints, keys="") as observer,
        Live(console=console, auto_refresh=False, transient=True) as live,
    ):

        def show() -> None:
            status = observer.sample(wait_s=RESPONSE_WAIT_S, read=False)
            live.update(
                Group("", to_table(status, console.width), "", summary(status)), refresh=True
            )

        yield show
