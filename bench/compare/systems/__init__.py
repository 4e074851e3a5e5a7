"""One module per compared system. Each is imported only when used, as its client may be missing."""
