"""The runner of strict runs and full sites: plain nodes, and one event at a time."""
