"""Node settings and their parsers."""
