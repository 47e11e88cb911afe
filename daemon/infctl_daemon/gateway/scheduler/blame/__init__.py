"""Fails over after a crash, and applies the verdicts on what has caused it."""
