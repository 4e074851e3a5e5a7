"""Reads what earlier releases have stored."""
