"""Reads and validates configuration files."""
