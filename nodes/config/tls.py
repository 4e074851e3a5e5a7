"""Loads the certificate for HTTPS."""

from __future__ import annotations

import ssl
import stat
from pathlib import Path

from ...clients.config import parsing
from ...clients.config.input_files import TEXT_BYTES_MAX


def pem_file(text: str) -> Path | None:
    """The path of a readable file, or None for "". Raises ValueError."""
    if not text:
        return None
    path = parsing.path(text)
    try:
        # OpenSSL would read a device or a large file to its end, and wait for a pipe.
        status = path.stat()
        if not stat.S_ISREG(status.st_mode) or status.st_size > TEXT_BYTES_MAX:
            raise ValueError("is not a regular file of at most 1 MiB; is it the right file?")
        path.open("rb").close()
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from None
    return path


def server_context(certificate: Path, key: Path | None) -> ssl.SSLContext:
    """Without `key`, the certificate's file must hold it. Raises ValueError."""

    def refuse_prompt() -> str:
        raise ValueError("its private key is encrypted; decrypt it with 'openssl pkey'")

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, refuse_prompt)
    except OSError:
        text = "needs a PEM certificate, and its own PEM private key in --http-tls-key"
        raise ValueError(f"{text}; both must be uncompressed ASCII text") from None
    secret = key or certificate
    if secret.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH):
        raise ValueError(f"other users have access to its private key; run: chmod 600 {secret}")
    return context
