"""Parses and encodes each client API."""
