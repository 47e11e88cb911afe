"""Checks and reports of `infctl doctor` and `infctl node doctor`."""
