"""Reads GPU events from the kernel log."""
