"""Plans fault drills and judges their results."""
