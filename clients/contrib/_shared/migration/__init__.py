"""Reads what the adapters of earlier releases stored."""
