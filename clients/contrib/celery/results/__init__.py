"""The parts of `backend.py`: the stored results, and the chords and chains that wait for them."""
