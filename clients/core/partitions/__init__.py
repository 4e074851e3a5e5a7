"""Calls to partitions (Raft groups 1 and up): queues, cache keys and partitioned plugins."""
