"""One group's replicated state: how entries are applied to it, and how it is saved and restored."""
