"""A full, busy site on nodes with capped memory. One fault must not end any other node."""
