"""Finds the import paths that a text names, in code or in prose."""

import re

_PACKAGES = "bench|bus|clients|nodes|protocols"
_DOTTED = re.compile(rf"\bcoterie\.(?:{_PACKAGES})(?:\.\w+)*(?::\w+)?")
_IMPORT = re.compile(r"\bfrom (coterie(?:\.\w+)*) import (\([^)]*\)|[\w, ]+)")
_TABLE_ROW = re.compile(r"^\| `(coterie\.[\w.]+)` \| (.*)", re.MULTILINE)
_ENTRY_POINT_GROUP = "coterie.protocols"


def import_paths(text):
    """Each module and each of its members, as a dotted name."""
    found = {path.replace(":", ".") for path in _DOTTED.findall(text)} - {_ENTRY_POINT_GROUP}
    for module, names in _IMPORT.findall(text):
        found |= {f"{module}.{name}" for name in re.findall(r"(?:^|[(,])\s*(\w+)", names)}
    for module, names in _TABLE_ROW.findall(text):
        found |= {f"{module}.{name}" for name in re.findall(r"`(\w+)`", names)}
    return found
