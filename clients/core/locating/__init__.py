"""How a client finds its cluster and the leaders of its groups."""
