"""Recognizes a lack of file descriptors. It passes, so the failed operation is worth repeating."""

from __future__ import annotations

import errno
import os


def is_exhaustion(error: BaseException) -> bool:
    """Whether a lack of descriptors caused this error."""
    if isinstance(error, OSError) and error.errno is not None:
        return error.errno in (errno.EMFILE, errno.ENFILE)
    if isinstance(error, ImportError) and os.strerror(errno.EMFILE) in str(error):  # from dlopen
        return True
    return error.__context__ is not None and is_exhaustion(error.__context__)
