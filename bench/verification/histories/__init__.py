"""What clients saw, and whether it can be explained: histories and their checkers."""
