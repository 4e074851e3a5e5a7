"""The Raft of the paper: elections, log replication and changes of members."""
