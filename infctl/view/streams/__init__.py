"""Stream selection, migration options and per-stream reports."""
