"""Queues, messages and consumers."""
