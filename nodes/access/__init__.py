"""Enforces permissions on a node that runs with keys. Pure, like the engine."""
