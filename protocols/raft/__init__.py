"""Multi-group Raft. `consensus/` is the algorithm, and `plugin.Raft` runs it for all groups.

Raft knows nothing of what it replicates; `consensus/application.py` is all that it asks.
"""
