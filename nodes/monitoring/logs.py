"""Structured logging: one logfmt or JSON line per event.

Payloads, lock names and secrets are never logged. Quotes, control characters and non-ASCII text are
escaped, so an event is always one line.
"""

from __future__ import annotations

import asyncio
import datetime
import json
import logging
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ...bus.timers import until_next_period
from ...protocols.plugin import CONTROL
from ...protocols.records import Configuration
from ..config.parsers import LogFormat
from .health import HEALTHY_POLL_S, POLL_S
from .log_output import BackgroundHandler
from .reasons import Reason

DROP_LOG_INTERVAL_S = 60.0
"""Each cause of dropped frames is logged at once, then at most this often."""

SLOW_WRITE_S = 0.100
"""The disk counts as slow when its p99 write time exceeds this."""

HARMLESS_DROPS = ("subscriptions",)
"""Drop causes that lose nothing, such as a new subscriber's subscription message."""

_PLAIN = re.compile(r"[A-Za-z0-9_.:/@+,*-]+")

_SYSLOG_PRIORITIES = {"CRITICAL": 2, "ERROR": 3, "WARNING": 4, "INFO": 6, "DEBUG": 7}

_logger = logging.getLogger("coterie.node")
_audit_logger = _logger.getChild("audit")

debug, info, warning = logging.DEBUG, logging.INFO, logging.WARNING
error, critical = logging.ERROR, logging.CRITICAL


def log(level: int, message: str, *, exception: bool = False, **fields: Any) -> None:
    """Log an event. `exception` adds the current traceback."""
    _logger.log(level, "%s", message, exc_info=exception, extra={"fields": fields})


def audit(level: int, message: str, **fields: Any) -> None:
    """Log an event of the audit log, whatever level is configured."""
    _audit_logger.log(level, "%s", message, extra={"fields": fields})


def configure(node: str, level: str, form: LogFormat) -> None:
    """Send all logging of this process to standard error in this format."""
    # If standard error was closed at the start, its descriptor may now be a data file's.
    stream = sys.__stderr__
    handler = BackgroundHandler(stream.fileno()) if stream else logging.NullHandler()
    journal = stream is not None and _is_journal(stream.fileno())
    handler.setFormatter(LineFormatter(node, form, journal=journal))
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    _audit_logger.setLevel(info)
    logging.captureWarnings(True)


def _is_journal(descriptor: int) -> bool:
    """Whether systemd's journal reads it. A child with other streams inherits the variable too."""
    status = os.fstat(descriptor)
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


class LineFormatter(logging.Formatter):
    """`time level node msg`, then the fields of the event, then `traceback` where there is one.

    For the `journal` a line starts with its priority, as in `<4>`, which the journal removes.
    """

    def __init__(self, node: str, form: LogFormat, *, journal: bool = False) -> None:
        super().__init__()
        self._priorities = _SYSLOG_PRIORITIES if journal else {}
        self._node = node
        self._line = _logfmt if form == "logfmt" else json.dumps

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
        content: dict[str, Any] = {
            "time": at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "node": self._node,
            "msg": record.getMessage(),
        }
        for key, value in getattr(record, "fields", {}).items():
            content[key] = value if isinstance(value, int | float | bool) else str(value)
        if record.exc_info:
            content["traceback"] = self.formatException(record.exc_info)
        line = self._line(content).replace("\x7f", "\\u007f")
        priority = self._priorities.get(record.levelname)
        return f"<{priority}>{line}" if priority else line


def _logfmt(content: Mapping[str, Any]) -> str:
    return " ".join(f"{key}={_value(value)}" for key, value in content.items())


def _value(value: Any) -> str:
    text = str(value).lower() if isinstance(value, bool) else str(value)
    return text if _PLAIN.fullmatch(text) else json.dumps(text)


class ChangeLogger:
    """Polls a node and logs changes.

    `dropped` returns counts by cause, `writes` the p50 and p99 log write times in seconds, and
    `configuration` that of group 0. Learners are marked with a star.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        dropped: Callable[[], Mapping[str, int]],
        writes: Callable[[], tuple[float, float]],
        configuration: Callable[[], Configuration | None],
        health: Callable[[], Sequence[Reason]],
        overrides: Callable[[], Sequence[Reason]] = tuple,
    ) -> None:
        self._loop = loop
        self._dropped = dropped
        self._writes = writes
        self._configuration = configuration
        self._known: Configuration | None = None
        self._slow = False
        self._health = health
        self._causes: list[str] | None = None
        self._was_healthy = False
        self._overrides = overrides
        self._overridden: Sequence[Reason] = ()
        self._logged: dict[str, tuple[float, int]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Poll until `end`."""
        delay_s = until_next_period(self._loop, HEALTHY_POLL_S) if self._causes == [] else POLL_S
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        self.poll(self._loop.time())
        self.begin()

    def _log_health(self) -> None:
        reasons = self._health()
        causes = sorted(reason.code for reason in reasons)
        if causes == self._causes:
            return
        self._causes = causes
        if reasons:
            level = warning if self._was_healthy else info  # every node starts unhealthy
            log(level, "unhealthy", cause=",".join(causes), reason=". ".join(map(str, reasons)))
        else:
            self._was_healthy = True
            log(info, "healthy")

    def _log_overrides(self) -> None:
        overridden = self._overrides()
        for reason in overridden:
            if reason not in self._overridden:
                log(warning, "setting overridden", reason=str(reason))
        self._overridden = overridden

    def poll(self, now: float) -> None:
        """Log what has changed, at the monotonic time `now`."""
        self._log_health()
        self._log_overrides()
        found = self._configuration()
        if found is not None and found != self._known:
            self._known = found
            members = ",".join(m.node if m.voter else f"{m.node}*" for m in found.members)
            log(info, "configuration", group=CONTROL, members=members)
        p99_s = self._writes()[1]
        if (p99_s > SLOW_WRITE_S) != self._slow:
            self._slow = not self._slow
            level, message = (warning, "slow disk") if self._slow else (info, "disk is quick again")
            log(level, message, fsync_ms_p99=round(p99_s * 1000, 1))
        for cause, count in self._dropped().items():
            at, logged = self._logged.get(cause, (-DROP_LOG_INTERVAL_S, 0))
            if count > logged and now - at >= DROP_LOG_INTERVAL_S and cause not in HARMLESS_DROPS:
                self._logged[cause] = (now, count)
                # Failed sends only mean an absent peer or client; dropped input is suspicious.
                level = info if cause.startswith("send_") else warning
                log(level, "dropped", cause=cause, count=count - logged)
