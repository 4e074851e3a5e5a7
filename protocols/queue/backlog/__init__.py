"""What a leader does with bodies on disk: spilling, reading, and handling losses."""
