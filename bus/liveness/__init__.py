"""Tells whether a connection still works."""
