"""`coterie chaos`: real node and client processes under faults, checked by `histories`."""
