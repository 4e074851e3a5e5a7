"""How a request is sent: its frame, the node that gets it, and how much may be in flight."""
