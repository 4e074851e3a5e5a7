"""`coterie chaos`: real nodes under real faults, and histories of what their clients saw.

It stands in `bench/` because it is a client of a cluster and runs its nodes, which no other room
may do at once; what judges the histories is pure and stands in `nodes/histories/`.
"""
