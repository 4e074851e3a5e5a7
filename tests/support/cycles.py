"""Finds the objects that only the cycle collector would free, which a node seldom runs in full."""

import gc
from collections import Counter
from contextlib import contextmanager


@contextmanager
def no_cycles(*packages):
    """Fail if the block leaves unreachable instances of classes from these packages."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        names = [f"{type(one).__module__}.{type(one).__name__}" for one in gc.garbage]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    leaked = Counter(name for name in names if name.startswith(packages))
    assert not leaked, f"left to the cycle collector: {dict(leaked)}"
