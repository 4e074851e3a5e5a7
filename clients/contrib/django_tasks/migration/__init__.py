"""Reads and runs what releases up to 0.9 have stored. The database's own are in `migrations/`."""
