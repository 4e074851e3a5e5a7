"""The node process: sockets, disk and clock around one engine."""
