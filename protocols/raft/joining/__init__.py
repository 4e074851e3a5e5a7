"""Forming a cluster, admitting nodes and raising its version."""
