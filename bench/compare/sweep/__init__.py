"""`coterie bench compare --sweep`: times each feature through each interface, beside its peer.

`rows.py` is the table. A row runs a function of `features.py` on a class of `apis/`, in a process
of `trials.py`. `runner.py` lets those processes take turns.
"""
