"""Detects failed and stalled workers, and starts failover."""
