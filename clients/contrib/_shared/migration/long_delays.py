"""Release 0.9 cut a longer delay to 366 days. Its workers read the rest from the task's body."""

CUT_S = 366 * 86_400
