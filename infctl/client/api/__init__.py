"""Clients for the read-only HTTP APIs of daemons and gateways."""
