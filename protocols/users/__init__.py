"""Users, their rules, and the permission that each request needs."""
