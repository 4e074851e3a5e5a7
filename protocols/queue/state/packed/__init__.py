"""Containers that need no Python object for each item. Their layout is never replicated state."""
