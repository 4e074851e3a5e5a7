"""Adapters for other frameworks. All but `otel` use only the public API."""
