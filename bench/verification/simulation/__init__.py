"""Deterministic simulation of a cluster, its clients and its faults. Start at `simulator.py`."""
