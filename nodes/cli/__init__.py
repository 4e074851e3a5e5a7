"""The commands that run and operate nodes."""
