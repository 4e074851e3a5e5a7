"""Counters, metrics and logging."""
