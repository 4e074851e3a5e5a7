"""What the protocols need to open data from before cluster version 10."""
