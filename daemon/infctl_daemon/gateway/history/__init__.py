"""Remembers requests and the cluster's events in SQLite (ADR 47). Only threads touch the file."""
