"""The data directory: write-ahead log, snapshots and backups."""
