"""Shared and exclusive FIFO locks with fencing tokens. Start reading at `table.py`."""
