"""Caches, near caches and memoization."""
