"""The state of one group, and what the groups of a node share."""
