"""The sans-I/O engine that runs a node's plugins in turns."""
