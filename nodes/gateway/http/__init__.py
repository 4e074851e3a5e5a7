"""The gateway's HTTP plumbing: connections, limits, parsing, checks and the OpenAPI document."""
