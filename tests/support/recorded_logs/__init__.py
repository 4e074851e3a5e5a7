"""Logs that each release has applied with its own code, and what it computed for each step.

- `scenarios.py` says what happens in them, and `composer.py` turns that into entries.
- `player.py` applies them, under a release or under today's code.
- `recordings.py` reads the stored logs, and compares today's code with them.
- `rule_uses.py` finds and falsifies the places that test a replay rule.
- `tickets.py` is their third-party plugin.

`tests/compat/write_logs.py` records them, and `tests/compat/test_recorded_logs.py` replays them.
"""
