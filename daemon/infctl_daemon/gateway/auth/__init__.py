"""Identifies callers and applies their limits."""
