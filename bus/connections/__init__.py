"""Sockets on an asyncio loop, and keeping them connected."""
