"""Calls to the control group (Raft group 0): sessions, locks and coordination."""
