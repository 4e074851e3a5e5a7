"""Adapters for other frameworks. They use only the public API."""
