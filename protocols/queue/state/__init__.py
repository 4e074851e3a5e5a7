"""The replicated state of a partition's queues, and its snapshot format."""
