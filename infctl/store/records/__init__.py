"""The records stored under the keys in `keys`. Fields are snake_case; times are RFC 3339 UTC.

Durations are seconds unless the name ends in `_ms`. Adding a field with a default is compatible; any other change
increments `v`.
"""
