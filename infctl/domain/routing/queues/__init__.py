"""Decides which requests are admitted, in which order they wait, and how many a worker gets."""
