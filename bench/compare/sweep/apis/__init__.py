"""The calls that the features make, for each interface and system.

A module is imported only when used, as its library may be missing.
"""
