"""Moves streams and conversations between workers, and prepares their targets."""
