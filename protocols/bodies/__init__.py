"""A node's body files (`protocols/replica/body_files.py`), beside Raft. Start at `service.py`."""
