"""Histories of client operations, and their checkers."""
