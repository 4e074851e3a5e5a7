"""One application for each task framework, with the interface of `worker_sites.py`."""
