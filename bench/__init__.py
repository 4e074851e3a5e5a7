"""Benchmarks and verification tools."""
