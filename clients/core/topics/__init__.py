"""The client side of topics: batches what is published, and keeps subscriptions alive."""
