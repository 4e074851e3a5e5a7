"""Follows the files of the HTTPS certificate, so that a renewal needs no restart."""

from __future__ import annotations

import ssl
from pathlib import Path

from ...config.tls import pem_file, server_context
from ...monitoring import logs


class Certificate:
    def __init__(self, chain: Path, key: Path | None) -> None:
        """Raises ValueError or OSError."""
        self._chain = chain
        self._key = key or chain
        self._stamp = self._read_stamp()
        self._context = server_context(chain, key)
        self._failure = ""

    def context(self) -> ssl.SSLContext:
        """The context for a new connection. The last good one serves while the files are bad."""
        try:
            if (stamp := self._read_stamp()) != self._stamp:
                pem_file(str(self._chain))
                pem_file(str(self._key))
                self._context = server_context(self._chain, self._key)
                self._stamp = stamp
                self._failure = ""
                logs.log(logs.info, "certificate reloaded")
        except (OSError, ValueError) as error:
            if str(error) != self._failure:
                self._failure = str(error)
                logs.log(logs.error, "certificate not reloaded", file=self._chain, reason=error)
        return self._context

    def _read_stamp(self) -> list[tuple[int, int, int]]:
        statuses = (self._chain.stat(), self._key.stat())
        return [(status.st_ino, status.st_ctime_ns, status.st_size) for status in statuses]
