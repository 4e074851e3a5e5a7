"""The transport: frame header, codec, and ZeroMQ sockets on an asyncio loop.

This package imports nothing else from coterie. Invalid input is counted and dropped, or raises
`Malformed`. Frames may be lost; the layers above retry.
"""
