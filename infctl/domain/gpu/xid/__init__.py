"""Classifies Xid and SXid errors."""
