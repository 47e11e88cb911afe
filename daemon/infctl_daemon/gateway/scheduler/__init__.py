"""Decides when and where an attempt runs."""
