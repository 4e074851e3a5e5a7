"""Locks, transactions and the other coordination primitives."""
