"""Client sessions, keepalives and leader discovery."""
