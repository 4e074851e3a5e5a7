"""A cluster of node processes on this machine."""
