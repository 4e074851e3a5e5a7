"""Taking, receiving and comparing snapshots, and compacting the log."""
