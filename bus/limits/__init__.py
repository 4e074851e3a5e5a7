"""Bounds on what other processes can make a node hold."""
