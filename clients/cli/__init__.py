"""The `lock`, `locks`, `queue` and `cache` commands."""
