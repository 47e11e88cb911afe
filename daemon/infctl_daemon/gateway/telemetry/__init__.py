"""Observes streams for metrics, logs and traces, and decides nothing."""
