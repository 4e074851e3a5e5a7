"""Converts the queues of older cluster versions."""
