"""The rules for tool calls that take effect at most once."""
