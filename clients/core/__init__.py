"""The sans-I/O client core. Start reading at `core.py`.

A call goes to the control group (`control/`: sessions and locks) or to a partition (`partitions/`:
queues and cache keys). In both packages `calls.py` tracks pending calls, `retries.py` resends them,
and `channel.py` dispatches responses and timers. `queues/`, `topics/` and `cache/` are client
plugins (`plugin.py`) built on the core. `sending/` and `locating/` serve all calls.
"""
