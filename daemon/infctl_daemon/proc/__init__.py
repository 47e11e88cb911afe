"""Starts, watches and kills engine processes on Linux."""
