"""Benchmark workloads and their load generators."""
