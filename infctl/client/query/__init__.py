"""Commands that read the cluster."""
