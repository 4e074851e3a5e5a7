"""The sans-I/O client-side plugin for queues."""
