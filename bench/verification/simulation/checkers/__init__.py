"""Checkers: the Raft invariants, and the guarantees that clients can observe."""
