"""Writes log lines on a thread, so that a full pipe or a slow disk cannot block the node.

The standard `QueueListener` bounds neither the bytes that wait nor the time that it takes to stop.
"""

from __future__ import annotations

import logging
import os
import select
import threading

BUFFER_BYTES = 1024 * 1024
"""Lines are dropped while this much waits."""

FLUSH_S = 1.0
"""How long a process that is about to exit waits for its last lines."""


class BackgroundHandler(logging.Handler):
    """Writes to a descriptor. A blocked write to `sys.stderr` would hold its lock at exit."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._changed = threading.Condition()
        self._lines: list[bytes] = []
        self._unwritten_bytes = 0
        self._dropped = 0
        self._stopping = False
        threading.Thread(target=self._run, name="coterie-log-output", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        fatal = record.levelno >= logging.CRITICAL
        with self._changed:
            if self._unwritten_bytes < BUFFER_BYTES:
                self._append(record)
            else:
                self._dropped += 1
        if fatal:  # The node may exit without running `logging.shutdown`.
            self.flush()

    def flush(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._unwritten_bytes, FLUSH_S)

    def close(self) -> None:
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        super().close()

    def _append(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)
        except Exception as error:  # `handleError` would write on this thread.
            text = self.format(_warning("bad log call", source=record.name, reason=error))
        line = f"{text}\n".encode(errors="backslashreplace")
        self._lines.append(line)
        self._unwritten_bytes += len(line)
        self._changed.notify_all()

    def _run(self) -> None:
        while lines := self._take():
            for line in lines:  # One write each, so that nodes can share a pipe.
                self._write(line)
            with self._changed:
                self._unwritten_bytes -= sum(map(len, lines))
                if self._dropped:
                    self._append(_warning("log lines dropped", count=self._dropped))
                    self._dropped = 0
                self._changed.notify_all()

    def _take(self) -> list[bytes]:
        with self._changed:
            self._changed.wait_for(lambda: self._lines or self._stopping)
            lines = self._lines
            self._lines = []
            return lines

    def _write(self, line: bytes) -> None:
        while line:
            try:
                line = line[os.write(self._descriptor, line) :]
            except BlockingIOError:
                select.select([], [self._descriptor], [])
            except OSError:  # The reader has gone or the disk is full. There is nobody to tell.
                return


def _warning(message: str, **fields: object) -> logging.LogRecord:
    return logging.makeLogRecord({"msg": message, "levelname": "WARNING", "fields": fields})
