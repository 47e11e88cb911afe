"""Extracts reasoning and tool calls from streamed output."""
