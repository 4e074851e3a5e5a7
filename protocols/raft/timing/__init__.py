"""Timers, real time, and the hibernation of idle groups."""
