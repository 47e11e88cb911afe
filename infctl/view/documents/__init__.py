"""Builds, diffs and tabulates the documents of `infctl get`."""
