"""The dashboard: its files, and the JSON routes under /api that it reads."""
