"""The sans-I/O client plugin for caches. Start reading at `plugin.py`."""
