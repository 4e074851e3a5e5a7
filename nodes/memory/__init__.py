"""How a node divides its memory between stored data and its buffers. Start with `shares.py`."""
