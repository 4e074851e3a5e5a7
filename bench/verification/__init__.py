"""Simulator, history checkers, chaos runner and fuzzer. A serving node imports none."""
