"""Bytes that nobody wrote, by the million: frames, requests, logs, snapshots.

    python -m coterie.bench.fuzz --inputs 1000000 --seed 1

The law: whatever the bytes are, a reader raises its own typed refusal or reads exactly what was
written; never another exception, never something else, never in much memory.
"""
