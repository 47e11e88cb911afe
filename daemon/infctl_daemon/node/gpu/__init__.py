"""Turns GPU findings into actions on launches."""
