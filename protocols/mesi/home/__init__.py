"""The leader's side of the cache protocol. Start at `home.py`."""
