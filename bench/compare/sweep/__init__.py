"""`coterie bench compare --sweep`: times each feature through each interface, beside its peer.

`rows.py` is the table. A row runs a function of `features.py` on a class of `apis/`, in a process
of `trials.py`. `runner.py` lets those processes take turns.

`drain.py`, `group_send.py` and `mixed_jobs.py` are workloads of `--only` that start workers of
their own. They time themselves, and are not in the sweep's table.
"""
