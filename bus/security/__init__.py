"""CURVE: keys, and both sides of the handshake."""
