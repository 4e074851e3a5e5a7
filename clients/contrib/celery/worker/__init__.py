"""What a worker gets beyond Celery's own code: commands for ETA tasks, and recovery of chords."""
