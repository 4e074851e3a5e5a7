"""Reads what people write: values, TOML and key files. Nodes use it too."""
