"""The coherent cache: directory-based MESI with leases and versions.

`home/` runs on a partition's leader and `cacher/` wherever lines are cached. Each has an
`invalidation.py`. See Nagarajan et al. 2020, chapter 8, and Gray & Cheriton 1989.
"""
