"""The sans-I/O client core: requests, retries, sessions and routing."""
