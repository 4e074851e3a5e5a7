"""What all benchmarks share: clusters, worker processes, load loops, paired runs and figures.

A workload is a function `(load, parent)`, which `runs.run_workers` runs in a process per load.
`workloads/lock_load.py` is a short example.

`--baseline` runs workers in another installation, so `worker`, `loops` and `figures` import nothing
from outside this package.
"""
