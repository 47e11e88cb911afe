"""Runs fault drills: load generation, fault injection and cleanup."""
