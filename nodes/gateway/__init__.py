"""A node's HTTP gateway: an ordinary client of the cluster that runs on the node's event loop."""
