"""Stands in for a later version of a framework, for the checks of its hooks."""

import importlib
import re
from pathlib import Path


def rename_in_file(monkeypatch, module, name):
    """The module's file no longer has this name. What has been imported stays as it is."""
    spec = importlib.import_module(module).__spec__
    source, count = re.subn(rf"\b{name}\b", f"{name}_v2", Path(spec.origin).read_text())
    assert count
    monkeypatch.setattr(spec.loader, "get_code", lambda _: compile(source, spec.origin, "exec"))
