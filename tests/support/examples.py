"""Makes the example protocols importable without installing them."""

from __future__ import annotations

import importlib.util
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def install(example: str, plugin: str, directory: Path) -> Path:
    """Lay the example out in `directory` as pip would, with an entry point for class `plugin`."""
    module = f"coterie_{example}"
    shutil.copy(EXAMPLES / example / f"{module}.py", directory)
    info = directory / f"{module}-0.1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(
        f"Metadata-Version: 2.1\nName: coterie-{example}\nVersion: 0.1.0\n"
    )
    (info / "entry_points.txt").write_text(f"[coterie.protocols]\n{example} = {module}:{plugin}\n")
    return directory


@contextmanager
def imported(example: str) -> Iterator[ModuleType]:
    """The example's module, which stays in `sys.modules` until the block ends."""
    name = f"coterie_{example}"
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / example / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    yield module
    del sys.modules[name]
