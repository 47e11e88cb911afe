"""Follows which worker has which prompt in its cache."""
