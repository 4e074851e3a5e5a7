"""The ways in which a running node ends, and their exit codes."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import NoReturn

from .. import identity as identities
from ..memory.watch import exit_out_of_memory, is_out_of_memory
from ..monitoring import logs

EXIT_OK, EXIT_SOFTWARE, EXIT_DISK, EXIT_REFUSED = 0, 70, 74, 76


def stop(stopped: asyncio.Future[int], code: int, reason: str) -> None:
    """Begin an orderly exit, unless one has begun."""
    if not stopped.done():
        logs.log(logs.error if code else logs.info, "stop", reason=reason, exit_code=code)
        stopped.set_result(code)


def exit_on_disk_error(directory: Path, error: Exception) -> NoReturn:
    """End at once. After a failed write or sync the contents are unknown, so it is never retried;
    damaged data is never used."""
    if is_out_of_memory(error):
        exit_out_of_memory()
    logs.log(logs.critical, "stop", reason=f"disk error: {str(error) or repr(error)}")
    identities.forget_boot(directory, error)
    # Send nothing more: a response could depend on data that is not on disk.
    os._exit(EXIT_DISK)
