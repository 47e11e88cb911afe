"""Admission control and the choice of a worker."""
