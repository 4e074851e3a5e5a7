"""Publish/subscribe. A partition's leader relays messages, and nothing is stored."""
