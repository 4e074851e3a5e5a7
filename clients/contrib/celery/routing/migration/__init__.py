"""Reads the marks that earlier releases left on queues."""
