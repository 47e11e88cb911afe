"""The life cycle of one launch on this host."""
