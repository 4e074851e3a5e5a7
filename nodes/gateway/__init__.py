"""A node's HTTP gateway: an ordinary client of the cluster that runs on the node's event loop.

`server.py` joins the plumbing in `http/` with the handlers in `routes/` and `dashboard/`. The other
modules are the gateway's side as a client, beginning with `cluster.py`.
"""
