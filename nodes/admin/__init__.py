"""Queries and changes a running cluster on behalf of an operator."""
