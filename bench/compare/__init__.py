"""`coterie bench compare`: the same workloads on coterie and on other servers."""
