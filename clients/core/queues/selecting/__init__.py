"""Selectors, which receive from many queues within one limit. Start reading at `selection.py`."""
