"""Multi-group Raft. The entry point is `plugin.Raft`.

Implements PreVote, CheckQuorum, leader stickiness, pipelined appends and ReadIndex. In this package
"paper" is Ongaro & Ousterhout (2014) and "thesis" is Ongaro (2014).
"""
