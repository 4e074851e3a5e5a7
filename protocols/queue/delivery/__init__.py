"""What a leader does to get messages to consumers. None of it is replicated."""
