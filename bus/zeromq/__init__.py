"""ZeroMQ's options, events and descriptors, and host names."""
