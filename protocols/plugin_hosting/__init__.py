"""Runs third-party plugins, so that what one computes, raises or stores affects no other.

Read `docs/design/plugins.md` first, and then `states.py`.

In a replica, behind `replica/hosting.py`:

- `replica_plugins.py`: the enabled plugins, each a `HostedMachine`.
- `hosted_machine.py`: runs, stops and loads one plugin, as the table in `states.py` says.
- `journal.py`: a plugin's data, in a form that needs none of its code.
- `plugin_data.py`: keeps the journal on disk. `outline.py` has what the disk lacks of it, and
  `read_back.py` builds it again.
- `instance.py`: runs the plugin's code on that data. `checksums.py` records what it computes.
- `state_size.py`: estimates the memory of an instance.
- `saving.py` makes a journal's base from an instance, and `replay.py` an instance from a journal.
- `sections.py`: a plugin's parts of a replica's snapshot.

In a node, behind `node_plugins.py`, which reaches Raft only through `raft/hosting_port.py`:

- `guard.py`: runs the plugin's event methods. `plugin_time.py` serves its deadlines.
- `memory_rule.py`: what the plugin may add during a shortage. `undos.py` exempts its undos.
- `running_code.py`: names the plugin in whose code a node is stuck.
- `declared.py`: guards the functions that its messages declare.
- `code_in_force.py`: which node may serve while the nodes have different code.
- `outdated.py`: notices that this node has missed a rollout.
- `resyncs.py`: replicas that have stopped a plugin ask their peers, and get its state.
"""
