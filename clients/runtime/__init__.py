"""Runs the client core on sockets, an event loop and threads."""
