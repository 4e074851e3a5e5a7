"""Exchanges, bindings and temporary queues, which decide where `transport.py` puts a message."""
