"""Small rules and containers that several protocols share, also with the client's core."""
