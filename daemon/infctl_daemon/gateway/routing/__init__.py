"""Knows which workers exist and which may take requests."""
