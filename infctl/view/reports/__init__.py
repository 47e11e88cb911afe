"""Cluster-wide reports: audit log, capacity plan, service level objectives and fault bundles."""
