"""Reads the tasks, chords and marks that earlier releases left in the cluster."""
