"""Adapters for other frameworks, one for each module or folder. `_shared` has their helpers."""
