"""The cache's replicated state in one partition: values, their deadlines and settings."""
