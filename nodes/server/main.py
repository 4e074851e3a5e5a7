"""Runs one node in this process and maps start-up errors to a log line and an exit code."""

from __future__ import annotations

import asyncio
import logging
import os
import signal

import uvloop

from ...bus.connections.loop_socket import BindFailed
from ...protocols.discovery import BrokenDistribution
from ...protocols.registry import BadPlugin
from ...protocols.replica.migrations import UnsupportedVersion
from .. import hangups
from ..config.configuration import NodeConfiguration
from ..identity import ForeignDirectory, UnreadableIdentity
from ..memory.watch import exit_out_of_memory, is_out_of_memory
from ..monitoring import logs
from ..storage.disk import DirectoryInUse, DiskError
from ..storage.migration.confirmation import UpgradeUnconfirmed
from ..storage.wal import CorruptLog, ForeignLog
from ..system import use_one_heap, use_small_stacks
from .bootstrap_files import SecondCluster
from .exits import EXIT_DISK, EXIT_REFUSED
from .process import NodeProcess
from .stall_alarm import StallAlarm

EXIT_FAULT, EXIT_DATA = 1, 65


def _end_start(number: int, frame: object) -> None:
    """Exit on a signal that comes before the node serves, and so has nothing to hand over.

    An exception would not do: while a plugin loads, it would count as that plugin's fault.
    """
    logs.log(logs.info, "stop", reason="received a signal while starting", exit_code=128 + number)
    logging.shutdown()
    os._exit(128 + number)


def _log_hangup() -> None:
    reason = "a node reads renewed certificates by itself, and its settings only at a start"
    logs.log(logs.warning, "ignored SIGHUP", reason=reason)


def run(configuration: NodeConfiguration) -> int:
    """Run a node until it stops, and return the exit code."""
    hangups.hold_back()
    use_one_heap()  # before the log's thread starts
    use_small_stacks()
    logs.configure(configuration.name, configuration.log_level, configuration.log_format)
    hangups.report(_log_hangup)

    for number in (signal.SIGTERM, signal.SIGINT):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _end_start)

    async def serve() -> int:
        loop = asyncio.get_running_loop()
        try:
            with StallAlarm() as alarm:
                process = NodeProcess(configuration, loop)
                alarm.watch(loop)
                return await process.run()
        except Exception as error:
            if is_out_of_memory(error):
                exit_out_of_memory()
            raise

    try:
        # Loop overhead in a 270 us turn is 45 us with uvloop and 75 us with asyncio's loop.
        return uvloop.run(serve())
    except (BindFailed, DirectoryInUse) as error:
        code, reason = EXIT_FAULT, str(error)
    except (
        CorruptLog,
        ForeignLog,
        ForeignDirectory,
        UnreadableIdentity,
    ) as error:
        code, reason = EXIT_DATA, str(error)
    except DiskError as error:
        code, reason = EXIT_DISK, str(error)
    except (
        BadPlugin,
        BrokenDistribution,
        SecondCluster,
        UnsupportedVersion,
        UpgradeUnconfirmed,
    ) as error:
        code, reason = EXIT_REFUSED, str(error)
    except PermissionError as error:
        text = "give this user access to the directory, or choose another with --data"
        code, reason = EXIT_FAULT, f"{error}; {text}"
    logs.log(logs.error, "stop", reason=reason, exit_code=code)
    return code
