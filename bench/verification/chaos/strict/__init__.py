"""Strict runs: real nodes at default settings, routine events, and clients that accept no error."""
