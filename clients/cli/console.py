"""The console for tables and progress bars."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment

from ..terminal import LAYOUT, escaped
from .streams import unescaped


class EscapingConsole(Console):
    """Writes its own colours and cursor movements, but none that are in the text that it shows."""

    def __init__(self, *, stderr: bool = False, width: int | None = None) -> None:
        stream = unescaped(sys.stderr if stderr else sys.stdout)
        super().__init__(file=stream, stderr=stderr, width=width, highlight=False)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        for text, style, control in super().render(renderable, options):
            yield Segment(text if control else escaped(text, keep=LAYOUT), style, control)
