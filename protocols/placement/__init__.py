"""Cluster membership and the placement of partitions on nodes."""
