"""Fuzzing of the readers of frames, requests, WAL segments and snapshots.

    python -m coterie.bench.fuzz --inputs 1000000 --seed 1

For any input, a reader must raise its own typed error or return exactly what was written, in
bounded memory.
"""
