"""The client library.

`core/` makes the protocol decisions, without I/O. `runtime/` runs the core on sockets. `locks/`,
`queues/` and `cache/` implement each operation once, as a coroutine, and `runtime/sync_api.py`
derives the blocking methods from those.
"""
