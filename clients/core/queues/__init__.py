"""The sans-I/O client plugin for queues. Start reading at `plugin.py`."""
