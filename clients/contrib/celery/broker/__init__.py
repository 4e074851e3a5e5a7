"""The parts of `transport.py` that fetch, acknowledge and configure a queue's messages."""
