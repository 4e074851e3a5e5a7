"""Lets a client use a node that it cannot reach, through one that it can.

    client ──▶ client port of any node (the relay) ──▶ peer port of the named node

The client opens an ordinary connection whose routing id names the node (`bus/routes.py`). A node
serves a connection that names itself or no member, and relays the others. So it does not matter
where a load balancer sends a connection.

    `node_link.py`   the client: when it uses a relay, and which
    `forwarding.py`  the relay: one link to each member, shared by all clients
    `relayed.py`     the named node, where a relayed connection looks like any other
    `messages.py`    what they send

Only members can reach the peer port, so the named node trusts the client's key that the relay
reports. As on a direct connection, a frame that does not fit is dropped, and the client retries.
"""
