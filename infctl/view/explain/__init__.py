"""Reasons for the state of an object, for `infctl explain` and `infctl wait`."""
