"""The node daemon's read-only HTTP API."""
