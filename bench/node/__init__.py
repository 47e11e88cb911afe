"""The node daemon and its GPU monitoring."""
