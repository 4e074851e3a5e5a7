"""A node's body files (`protocols/body_files.py`), beside Raft. Start at `service.py`."""
