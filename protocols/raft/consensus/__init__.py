"""The Raft algorithm for one group: "paper" is Ongaro & Ousterhout (2014), "thesis" Ongaro (2014).

The chapters, in reading order:

- `state/group.py`, `messages.py`: the state and the RPCs of figure 2.
- `election.py`: leader election, with pre-votes.
- `replication.py`: log replication and the commit rule. `state/progress.py` has the flow control.
- `catch_up.py`: followers that need entries from disk, or a snapshot. The receiving side
  is in `raft/snapshotting/`.
- `membership.py`: changes of one member at a time, and learners. The application decides which
  members to add and remove, through `raft/hosted_groups.py`.
- `joint.py`: changes of several voters at once.
- `transfer.py`: leadership transfer.
- `state/reads.py`: linearizable reads.

The code does no I/O, and runs in *turns*. In a turn, the node passes each message and expired timer
to a handler here. At the end of the turn it advances the commit index (`advance_commit`), applies
entries, appends the new proposals, writes all records at once, and calls `replication.send`. A
response that depends on that write waits until the write is durable (`state/turn.py`). A leader
also calls `replication.beat` once per heartbeat interval.

Group 0 is `CONTROL`. Every node replicates it, and its members are those of the cluster.

Departures from the paper and the thesis, each with the place that gives its rule and its reason:

- `grace.py`: a silent peer whose connection is open gets longer than an election timeout.
- `Group.reset_election_timer`: the timeout doubles while elections fail.
- `rollback.py`: a node may restart from an older copy of its disk.
- `standby.py`: followers that no commit waits for get their entries in batches.
- `membership.py`: a member is a node with one particular disk, and a node may drop a replica.
- `replication.py`: heartbeats are not appends, and followers apply in batches.
- `application.py`: a replica can be incomplete, and a transfer can have a step before it.
- `Turn.is_fit`: the application can declare this node unfit to lead or to follow.
- `state/log_clock.py`: every entry carries a time, which stands still without a leader.
- `state/links.py`: idle groups share one heartbeat per pair of nodes.
"""
